"""Load-based rebalancing: the controller moves groups to less loaded nodes, a few at a time.

Each node periodically reports its CPU utilization and the command rate of each group.
`comity.placement.balance` computes the plan; this module decides when to plan and carries the plan out.
`CONFIG SET comity-balance no` turns rebalancing off.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from comity.keyspaces import catalogue as definition
from comity.keyspaces.catalogue import ACTIVE, DEFAULT, Catalogue
from comity.keyspaces.options import (
    AnyProtocol,
    can_change_replicas,
    has_managed_membership,
    is_log_replicated,
)
from comity.node.control.split_merge import SplitMergePolicy
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import Load
from comity.placement.balance import FOLLOW_UP_THRESHOLD, START_THRESHOLD, GroupLoad, Step, plan
from comity.units import MILLISECOND_NS

SAMPLE_INTERVAL_NS = 5000 * MILLISECOND_NS
COOLDOWN_NS = 30_000 * MILLISECOND_NS
"""How long a moved group is not moved again, at first. See `Rebalancer._start_cooldown`."""
MAX_COOLDOWN_NS = 3_600_000 * MILLISECOND_NS
MAX_CONCURRENT_MOVES = 2
"""The maximum number of groups that are moved at the same time."""


class LoadMeter:
    """Measures this node's CPU utilization, and the command rate and size of each local replica."""

    def __init__(self, context: NodeContext, router: KeyRouter, cpu_time_ns: Callable[[], int]) -> None:
        self.context = context
        self.router = router
        self.cpu_time_ns = cpu_time_ns
        """Returns the CPU time that this process has used."""
        self._last_ns = self._last_cpu_ns = 0
        self._last_command_counts: dict[int, int] = {}

    def sample(self) -> Load | None:
        """Return the load since the previous sample; None for the first sample, or if the next is not due
        yet.
        """
        now_ns = self.context.now_ns
        elapsed_ns = now_ns - self._last_ns
        if elapsed_ns < SAMPLE_INTERVAL_NS:
            return None
        cpu_time_ns = self.cpu_time_ns()
        commands = {number: group.submitted_commands for number, group in self.router.replicas.items()}
        seconds = elapsed_ns / (1000 * MILLISECOND_NS)
        load = Load(
            round(1000 * min(1.0, (cpu_time_ns - self._last_cpu_ns) / elapsed_ns)),
            {
                number: round((count - self._last_command_counts.get(number, 0)) / seconds)
                for number, count in commands.items()
                if count > self._last_command_counts.get(number, 0)
            },
            {number: size for number, group in self.router.replicas.items() if (size := group.size_bytes())},
        )
        first = not self._last_ns
        self._last_ns, self._last_cpu_ns, self._last_command_counts = now_ns, cpu_time_ns, commands
        return None if first else load


@dataclass(eq=False)
class Rebalancer:
    """Plans and starts the group moves that even out load between nodes."""

    context: NodeContext
    split_merge: SplitMergePolicy
    _loads: dict[int, Load] = field(default_factory=dict)
    """The latest load of each node, measured entirely after the last placement change."""
    _warmed_up_nodes: set[int] = field(default_factory=set)
    """The nodes that have sent a load sample since the last placement change. A node's first sample is
    discarded, because it partly measures the old placement.
    """
    _pending_moves: list[Step] = field(default_factory=list)
    """The planned moves that have not appeared in the catalogue yet."""
    _cooldowns: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The end time and the duration of each moved group's cooldown, during which it is not moved again."""
    _planned_move_count: int = 0
    """The number of moves in the original plan, for progress messages."""
    _next_plan_is_follow_up: bool = False
    """Whether the next rebalancing plan uses the lower imbalance threshold. It does after a plan that moved
    groups, unless that plan was itself such a follow-up.
    """

    def record_load(self, node: int, load: Load) -> None:
        """Record a node's load sample, unless it is the first since a placement change."""
        if node in self._warmed_up_nodes:
            self._loads[node] = load
        self._warmed_up_nodes.add(node)

    def discard_samples(self) -> None:
        """Discard all load samples, because a placement change has made them stale."""
        self._loads.clear()
        self._warmed_up_nodes.clear()

    def next_change(
        self, catalogue: Catalogue, nodes: tuple[int, ...], protocols: Mapping[str, AnyProtocol]
    ) -> Catalogue | None:
        """Return the catalogue with the next moves, split or merge started, or None if none is needed.

        The catalogue must have no reconfiguration in progress. `nodes` are the nodes that may hold replicas.
        """
        if len(nodes) < 2 or self.context.settings.text("comity-balance") == "no":
            self._pending_moves.clear()
            return None
        if not self._pending_moves and all(node in self._loads for node in nodes):
            resharded = self.split_merge.next_change(catalogue, self._loads, len(nodes))
            if resharded is not None:
                self.discard_samples()
                return resharded
            busy = {node: self._loads[node].busy / 1000 for node in nodes}
            threshold = FOLLOW_UP_THRESHOLD if self._next_plan_is_follow_up else START_THRESHOLD
            self._pending_moves = plan(
                self._group_loads(catalogue, nodes, protocols), busy, catalogue.machines, threshold
            )
            self._planned_move_count = len(self._pending_moves)
            self._next_plan_is_follow_up = bool(self._pending_moves) and not self._next_plan_is_follow_up
            self._loads.clear()
        return self._start_moves(catalogue, nodes) if self._pending_moves else None

    def _group_loads(
        self, catalogue: Catalogue, nodes: tuple[int, ...], protocols: Mapping[str, AnyProtocol]
    ) -> list[GroupLoad]:
        """Return the placement and the command rate of every group, as input for the planner."""
        commands: Counter[int] = Counter()
        for load in self._loads.values():
            commands.update(load.commands)
        here = self.context.node  # This node leads the metadata group, which is never moved.
        first = GroupLoad(DEFAULT, (here, *(node for node in nodes if node != here)), (), commands[0])
        loads = [first]
        for group in catalogue.keyspaces.values():
            protocol = protocols.get(group.replication)
            if protocol is None:
                continue
            cooling_down = self._cooldowns.get(group.name, (0, 0))[0] > self.context.now_ns
            movable = group.state == ACTIVE and can_change_replicas(protocol) and not cooling_down
            allowed = catalogue.allowed_nodes.get(group.keyspace, nodes) if movable else ()
            elects_leader = is_log_replicated(protocol) and not has_managed_membership(protocol)
            loads.append(GroupLoad(group.name, group.nodes, allowed, commands[group.number], elects_leader))
        return loads

    def _start_moves(self, catalogue: Catalogue, nodes: tuple[int, ...]) -> Catalogue | None:
        """Return the catalogue with the next planned moves started, or None if none is left.

        A move is dropped if its group's placement has changed: it is done, or an operator has overridden it.
        """
        self.discard_samples()
        groups = catalogue.keyspaces
        self._pending_moves = [
            step
            for step in self._pending_moves
            if step.name in groups and groups[step.name].nodes == step.before and step.target in nodes
        ]
        changed = catalogue
        for at, step in enumerate(self._pending_moves[:MAX_CONCURRENT_MOVES], 1):
            group = groups[step.name]
            self.context.log_event("balanced", keyspace=step.name, nodes=list(step.nodes), reason=step.reason)
            changed = definition.alter(changed, step.name, group.level, step.nodes, group.replicas)
            self._start_cooldown(step.name)
            number = self._planned_move_count - len(self._pending_moves) + at
            counted = f" ({number} of {self._planned_move_count})" if self._planned_move_count > 1 else ""
            changed = definition.with_decision(
                changed, self.context.wall_ms, f"{step.name}: {step.reason}{counted}"
            )
        return changed if self._pending_moves else None

    def _start_cooldown(self, group: str) -> None:
        """Start a cooldown for a moved group, so that it does not oscillate between nodes.

        The cooldown doubles with each move, and resets once the group has stayed for twice its cooldown.
        """
        now_ns = self.context.now_ns
        self._cooldowns = {
            name: cooldown for name, cooldown in self._cooldowns.items() if now_ns < sum(cooldown)
        }
        duration_ns = (
            min(2 * self._cooldowns[group][1], MAX_COOLDOWN_NS) if group in self._cooldowns else COOLDOWN_NS
        )
        self._cooldowns[group] = now_ns + duration_ns, duration_ns
