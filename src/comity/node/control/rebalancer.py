"""Balance as the governor sees it: groups go where there is less to do, a few at a time.

Each node tells now and then how busy it is, and how many commands each group had there. What follows from
that is for `comity.placement.balance` to say; here it is decided when. CONFIG SET comity-balance no has all
stand still.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from comity.keyspaces import catalogue as definition
from comity.keyspaces.catalogue import ACTIVE, DEFAULT, Catalogue
from comity.keyspaces.options import AnyProtocol, can_move, has_managed_membership, is_log
from comity.node.control.split_merge import SplitMergePolicy
from comity.node.groups.router import KeyRouter
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import Load
from comity.placement.balance import FOLLOW_UP_THRESHOLD, START_THRESHOLD, GroupLoad, Step, plan

TELL_NS = 5000 * MILLISECOND_NS
REST_NS = 30_000 * MILLISECOND_NS
REST_MAX_NS = 3_600_000 * MILLISECOND_NS
AT_ONCE = 2
"""So many groups are on their way at a time."""


class LoadMeter:
    """What this node has to do."""

    def __init__(self, context: NodeContext, directory: KeyRouter, spent_ns: Callable[[], int]) -> None:
        self.context = context
        self.directory = directory
        self.spent_ns = spent_ns
        """Returns the CPU time that this process has used."""
        self._last_ns = self._spent_ns = 0
        self._commands: dict[int, int] = {}

    def tell(self) -> Load | None:
        """As of the last seconds, now and then."""
        now_ns = self.context.now_ns
        passed_ns = now_ns - self._last_ns
        if passed_ns < TELL_NS:
            return None
        spent_ns = self.spent_ns()
        commands = {number: served.commands for number, served in self.directory.replicas.items()}
        seconds = passed_ns / (1000 * MILLISECOND_NS)
        found = Load(
            round(1000 * min(1.0, (spent_ns - self._spent_ns) / passed_ns)),
            {
                number: round((count - self._commands.get(number, 0)) / seconds)
                for number, count in commands.items()
                if count > self._commands.get(number, 0)
            },
            {number: size for number, served in self.directory.replicas.items() if (size := served.size())},
        )
        first = not self._last_ns
        self._last_ns, self._spent_ns, self._commands = now_ns, spent_ns, commands
        return None if first else found


@dataclass(eq=False)
class Rebalancer:
    """What the governor does about nodes that have more to do than others."""

    context: NodeContext
    parting: SplitMergePolicy
    _loads: dict[int, Load] = field(default_factory=dict)
    """What each node has told since anything was changed."""
    _first: set[int] = field(default_factory=set)
    """Who has told something since then that was in part about before."""
    _steps: list[Step] = field(default_factory=list)
    """What is planned and not known to be begun."""
    _rests: dict[str, tuple[int, int]] = field(default_factory=dict)
    """By group, until when it stays where it was put, and for how long that is."""
    _planned: int = 0
    """How many steps that were when they were planned."""
    _looks_again: bool = False
    """Whether what came of the last plan is still to be seen, and mended."""

    def hear(self, node: int, load: Load) -> None:
        """A node tells what it had to do lately."""
        if node in self._first:
            self._loads[node] = load
        self._first.add(node)

    def forget(self) -> None:
        """What was told is about how things were."""
        self._loads.clear()
        self._first.clear()

    def next(
        self, catalogue: Catalogue, nodes: tuple[int, ...], protocols: Mapping[str, AnyProtocol]
    ) -> Catalogue | None:
        """The next change of a catalogue that is settled, None where all is well. nodes: that can have
        groups."""
        if len(nodes) < 2 or self.context.settings.text("comity-balance") == "no":
            self._steps.clear()
            return None
        if not self._steps and all(node in self._loads for node in nodes):
            parted = self.parting.next(catalogue, self._loads, len(nodes))
            if parted is not None:
                self.forget()
                return parted
            busy = {node: self._loads[node].busy / 1000 for node in nodes}
            clearly = FOLLOW_UP_THRESHOLD if self._looks_again else START_THRESHOLD
            self._steps = plan(self._placed(catalogue, nodes, protocols), busy, catalogue.machines, clearly)
            self._planned = len(self._steps)
            self._looks_again = bool(self._steps) and not self._looks_again
            self._loads.clear()
        return self._begun(catalogue, nodes) if self._steps else None

    def _placed(
        self, catalogue: Catalogue, nodes: tuple[int, ...], protocols: Mapping[str, AnyProtocol]
    ) -> list[GroupLoad]:
        """All groups, with what they have to do."""
        commands: Counter[int] = Counter()
        for load in self._loads.values():
            commands.update(load.commands)
        here = self.context.node  # This node leads the control group, and that stays.
        first = GroupLoad(DEFAULT, (here, *(node for node in nodes if node != here)), (), commands[0])
        placed = [first]
        for group in catalogue.keyspaces.values():
            protocol = protocols.get(group.replication)
            if protocol is None:
                continue
            rests = self._rests.get(group.name, (0, 0))[0] > self.context.now_ns
            moves = group.state == ACTIVE and can_move(protocol) and not rests
            homes = catalogue.allowed_nodes.get(group.keyspace, nodes) if moves else ()
            led = is_log(protocol) and not has_managed_membership(protocol)
            placed.append(GroupLoad(group.name, group.nodes, homes, commands[group.number], led))
        return placed

    def _begun(self, catalogue: Catalogue, nodes: tuple[int, ...]) -> Catalogue | None:
        """The catalogue with the next steps of the plan. Those are left out whose group is elsewhere by now:
        they are done, or somebody has asked for something else."""
        self.forget()
        groups = catalogue.keyspaces
        self._steps = [
            step
            for step in self._steps
            if step.name in groups and groups[step.name].nodes == step.before and step.target in nodes
        ]
        changed = catalogue
        for at, step in enumerate(self._steps[:AT_ONCE], 1):
            group = groups[step.name]
            self.context.note("balanced", keyspace=step.name, nodes=list(step.nodes), reason=step.reason)
            changed = definition.alter(changed, step.name, group.level, step.nodes, group.replicas)
            self._rest(step.name)
            number = self._planned - len(self._steps) + at
            counted = f" ({number} of {self._planned})" if self._planned > 1 else ""
            changed = definition.with_decision(
                changed, self.context.wall_ms, f"{step.name}: {step.reason}{counted}"
            )
        return changed if self._steps else None

    def _rest(self, group: str) -> None:
        """What one node has less to do another may have too much: so a group that was put somewhere stays for
        a while, and each time for twice as long, until it has stayed for so long again."""
        now_ns = self.context.now_ns
        self._rests = {name: rest for name, rest in self._rests.items() if now_ns < sum(rest)}
        lasts_ns = min(2 * self._rests[group][1], REST_MAX_NS) if group in self._rests else REST_NS
        self._rests[group] = now_ns + lasts_ns, lasts_ns
