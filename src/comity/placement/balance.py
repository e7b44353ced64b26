"""Plans replica moves and leadership transfers that equalize CPU utilization across nodes.

Using utilization accounts for machine speed: a node with a third of the speed is as busy with a third of the
work. A group's work is its command rate, doubled on its leader. Utilization divided by work gives each node's
cost per command, which predicts the effect of a move.

Measurements are noisy, so planning starts only when one node is clearly busier than another. All steps are
then planned from the same measurements, until further ones gain too little.

Before that, replicas that share a location without need are moved apart, whatever the load.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from math import hypot
from typing import NamedTuple

from comity.placement.machines import UNLABELLED, Machine, pairs_on_one_machine

IDLE_REPLICAS_LOAD = 0.05
"""The CPU utilization charged to an average node for hosting its replicas even when they are idle, so that
replica counts are balanced too. Under load it matters little.
"""
START_THRESHOLD = 0.3
"""The relative load difference that triggers rebalancing. Equal nodes appear to differ by a fifth if each
measurement is off by a tenth.
"""
FOLLOW_UP_THRESHOLD = 0.15
"""The lower imbalance threshold for the plan that follows a rebalancing. The new measurements reveal CPU load
that no group causes, which the first plan could not predict.
"""
MIN_IMBALANCE = 0.08
"""The relative load difference below which no step is ever planned."""
MIN_GAIN = 0.2
"""A step must relieve a node by more than this fraction of its average load per group."""
MIN_SAMPLE_SHARE = 0.05
"""A node with less than this fraction of the highest work of any node is assumed to have the median cost per
command, because overhead dominates its own measurement.
"""
MAX_STEPS = 32
"""The maximum number of steps in one plan."""


class GroupLoad(NamedTuple):
    """A replication group's placement and its commands per second.

    Replicas may move to `allowed_nodes`; if it is empty, the group is pinned. With `has_leader`, the first of
    `nodes` is the leader.
    """

    name: str
    nodes: tuple[int, ...]
    allowed_nodes: tuple[int, ...]
    commands: float
    has_leader: bool = True

    def weighted_command_rate(self, node: int) -> float:
        """Return the group's command rate on one node, counted twice on the leader."""
        return self.commands * (2 if self.has_leader and node == self.nodes[0] else 1)


class Step(NamedTuple):
    """One rebalancing step, which changes a group's nodes from `before` to `nodes`.

    The utilization of `source` is expected to fall by `source_relief`, and that of `target` to rise by
    `target_cost`.
    """

    name: str
    before: tuple[int, ...]
    nodes: tuple[int, ...]
    reason: str
    source: int
    source_relief: float
    target: int
    target_cost: float


def plan(
    groups: Sequence[GroupLoad],
    busy: Mapping[int, float],
    machines: Mapping[int, Machine],
    threshold: float = START_THRESHOLD,
) -> list[Step]:
    """Return the rebalancing steps, at most one per group, relieving the busiest node first.

    `busy` has the utilization of each eligible node. Nothing is planned unless the relative difference
    between two nodes exceeds `threshold`.
    """
    costs = _Costs(groups, busy)
    if spreading := list(islice(_spreading_steps(groups, busy, costs, machines), MAX_STEPS)):
        return spreading
    load = {
        node: hypot(part, costs.idle_replica_cost * costs.replica_counts[node]) for node, part in busy.items()
    }
    steps: list[Step] = []
    # Busiest groups first, so that the search can prune early.
    left = sorted(groups, key=lambda group: -group.commands)
    while len(steps) < MAX_STEPS:
        step = _best_step(left, load, costs, machines, MIN_IMBALANCE if steps else threshold)
        if step is None:
            break
        steps.append(step)
        left = [group for group in left if group.name != step.name]
        load[step.source] -= step.source_relief
        load[step.target] += step.target_cost
    return steps


class _Costs:
    """Estimates the CPU utilization that a command rate, or an idle replica, causes on each node."""

    def __init__(self, groups: Sequence[GroupLoad], busy: Mapping[int, float]) -> None:
        self.replica_counts = Counter(node for group in groups for node in group.nodes)
        self.idle_replica_cost = IDLE_REPLICAS_LOAD * len(busy) / max(1, self.replica_counts.total())
        work = dict.fromkeys(busy, 0.0)
        for group in groups:
            for node in group.nodes:
                work[node] = work.get(node, 0.0) + group.weighted_command_rate(node)
        min_work = MIN_SAMPLE_SHARE * max(work.values(), default=0.0)
        self._command_cost_by_node = {
            node: part / work[node] for node, part in busy.items() if work[node] > min_work
        }
        known = sorted(self._command_cost_by_node.values())
        self._median_command_cost = known[len(known) // 2] if known else 0.0

    def utilization(self, commands: float, node: int) -> float:
        """Return the CPU utilization that a command rate causes on a node.

        A node whose cost per command was not measured gets the median cost.
        """
        return commands * self._command_cost_by_node.get(node, self._median_command_cost)


def _spreading_steps(
    groups: Sequence[GroupLoad], takers: Collection[int], costs: _Costs, machines: Mapping[int, Machine]
) -> Iterator[Step]:
    """Yield a move to one of `takers` for each group whose replicas would then share fewer labels. Such a
    group was placed before the labels were known, or while a location had no usable node.
    """
    counts = costs.replica_counts.copy()
    at_their_best: set[tuple[frozenset[int], tuple[int, ...]]] = set()
    for group in groups:
        placement = frozenset(group.nodes), group.allowed_nodes
        if placement in at_their_best or not any(shared := _shared_labels(group.nodes, machines)):
            continue
        better = [
            step
            for node in reversed(group.nodes)  # Among equals, the leader stays.
            for step in _candidate_steps(group._replace(has_leader=False), node, takers, costs)
            if _shared_labels(step.nodes, machines) < shared
        ]
        if not better:
            at_their_best.add(placement)
            continue
        step = min(better, key=lambda each: (_shared_labels(each.nodes, machines), counts[each.target]))
        counts.update({step.source: -1, step.target: 1})
        yield step._replace(
            reason=f"moved a replica from node {step.source} to node {step.target}, which shares fewer labels"
        )


def _best_step(
    groups: Sequence[GroupLoad],
    load: Mapping[int, float],
    costs: _Costs,
    machines: Mapping[int, Machine],
    threshold: float,
) -> Step | None:
    """Return the best step for the busiest node that can be relieved, or None if there is none."""
    for node in sorted(load, key=lambda each: (-load[each], each)):
        takers = {taker for taker, part in load.items() if load[node] - part > threshold * load[node]}
        best, best_gain = None, MIN_GAIN * load[node] / max(1, costs.replica_counts[node])
        for group in groups if takers else ():
            if (
                node not in group.nodes
                or costs.utilization(group.weighted_command_rate(node), node) + costs.idle_replica_cost
                <= best_gain
            ):
                continue  # Even removing the whole group would not beat the best step so far.
            for step in _candidate_steps(group, node, takers, costs):
                gain = min(step.source_relief, load[node] - load[step.target] - step.target_cost)
                if gain <= max(best_gain, step.source_relief / 4):
                    continue  # The gain is too small, or the target would become overloaded.
                if _shared_labels(step.nodes, machines) <= _shared_labels(step.before, machines):
                    best, best_gain = step, gain
        if best is not None:
            return best
    return None


def _candidate_steps(group: GroupLoad, node: int, takers: Collection[int], costs: _Costs) -> Iterator[Step]:
    """Yield every leadership transfer and replica move of a group from `node` to one of `takers`."""
    if not group.allowed_nodes:
        return
    if group.has_leader and node == group.nodes[0]:
        for other in group.nodes[1:]:
            if other in takers:
                nodes = (other, *(each for each in group.nodes if each != other))
                reason = f"moved the leader from node {node} to the less loaded node {other}"
                less, more = costs.utilization(group.commands, node), costs.utilization(group.commands, other)
                yield Step(group.name, group.nodes, nodes, reason, node, less, other, more)
    work = group.weighted_command_rate(node)
    for other in group.allowed_nodes:
        if other in takers and other not in group.nodes:
            nodes = tuple(other if each == node else each for each in group.nodes)
            reason = f"moved a replica from node {node} to the less loaded node {other}"
            less, more = (
                costs.utilization(work, node) + costs.idle_replica_cost,
                costs.utilization(work, other) + costs.idle_replica_cost,
            )
            yield Step(group.name, group.nodes, nodes, reason, node, less, other, more)


def _shared_labels(nodes: Sequence[int], machines: Mapping[int, Machine]) -> tuple[int, int]:
    """Return how many pairs of these nodes share a machine, and how often a location label of one repeats on
    another. Lower means better spread.
    """
    labels = Counter(item for node in nodes for item in machines.get(node, UNLABELLED).labels.items())
    return pairs_on_one_machine(nodes, machines), sum(count - 1 for count in labels.values())
