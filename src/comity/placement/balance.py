"""Which replica to move, or which group to have led by another node, so that all nodes are equally busy.

How busy a node is says what its machine can do: one of a third of the speed is as busy with a third of the
work. What a group has a node do are its commands; whoever leads it has twice the work of one who follows. How
much of its time a command takes a node follows from that, and so how busy another would be with it.

Nothing is moved before a node is clearly busier than another, for what is measured is never the same twice.
Then all steps are planned at once, out of the same figures, until they make no difference worth having.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from math import hypot
from typing import NamedTuple

from comity.placement.machines import NOWHERE, Machine

EMPTY = 0.05
"""All replicas of a usual node count as much, of its time, where they have nothing to do: so their numbers
are balanced too. Where there is much to do that matters little."""
CLEARLY = 0.3
"""By such a part has a node to be busier than another before anything is done: two that are equally busy seem
to differ by a fifth where each is measured a tenth too high or too low."""
STILL = 0.15
"""The same right after something was done: what a node does beside its groups shows only then."""
SLIGHTLY = 0.08
"""Nodes that differ by no more are left alone, whatever else is done."""
LITTLE = 0.2
"""Of what a node has to do for a usual one of its groups: a step has to relieve it by more."""
TELLING = 0.05
"""Of the commands of the node with most. Fewer say nothing of a machine: it is busy with being there."""
MOST_STEPS = 32


class Placed(NamedTuple):
    """A group: on which nodes it is; where it may be, nowhere else where that is empty; how many commands a
    second it has; and whether the first of its nodes leads it."""

    name: str
    nodes: tuple[int, ...]
    homes: tuple[int, ...]
    commands: float
    led: bool = True

    def work(self, node: int) -> float:
        """How many commands that node has to do with."""
        return self.commands * (2 if self.led and node == self.nodes[0] else 1)


class Step(NamedTuple):
    """A group is to be on these nodes instead of those of before, for a reason. giver: the node that is so
    much less busy then; taker: the one that is so much busier."""

    name: str
    before: tuple[int, ...]
    nodes: tuple[int, ...]
    reason: str
    giver: int
    less: float
    taker: int
    more: float


def plan(
    groups: Sequence[Placed],
    busy: Mapping[int, float],
    machines: Mapping[int, Machine],
    clearly: float = CLEARLY,
) -> list[Step]:
    """All steps, those first that relieve the busiest node, each about another group. busy: by node that can
    have groups, how much of its time it works. clearly: by such a part has one to be busier, or nothing is
    done."""
    costs = _Costs(groups, busy)
    load = {node: hypot(part, costs.idle * costs.counts[node]) for node, part in busy.items()}
    steps: list[Step] = []
    left = sorted(groups, key=lambda group: -group.commands)  # So that what is best is found soon.
    while len(steps) < MOST_STEPS:
        step = _next(left, load, costs, machines, SLIGHTLY if steps else clearly)
        if step is None:
            break
        steps.append(step)
        left = [group for group in left if group.name != step.name]
        load[step.giver] -= step.less
        load[step.taker] += step.more
    return steps


class _Costs:
    """What groups cost nodes. idle: of a node's time, what each replica does by being there."""

    def __init__(self, groups: Sequence[Placed], busy: Mapping[int, float]) -> None:
        self.counts = Counter(node for group in groups for node in group.nodes)
        self.idle = EMPTY * len(busy) / max(1, self.counts.total())
        work = dict.fromkeys(busy, 0.0)
        for group in groups:
            for node in group.nodes:
                work[node] = work.get(node, 0.0) + group.work(node)
        least = TELLING * max(work.values(), default=0.0)
        self._command = {node: part / work[node] for node, part in busy.items() if work[node] > least}
        known = sorted(self._command.values())
        self._usual = known[len(known) // 2] if known else 0.0

    def of(self, commands: float, node: int) -> float:
        """How much of its time so many commands a second take a node; one that has few is a usual one."""
        return commands * self._command.get(node, self._usual)


def _next(
    groups: Sequence[Placed],
    load: Mapping[int, float],
    costs: _Costs,
    machines: Mapping[int, Machine],
    clearly: float,
) -> Step | None:
    """What relieves the busiest node most that can be relieved, by one that has so much less to do; None
    where nothing does."""
    for node in sorted(load, key=lambda each: (-load[each], each)):
        takers = {taker for taker, part in load.items() if load[node] - part > clearly * load[node]}
        best, most = None, LITTLE * load[node] / max(1, costs.counts[node])
        for group in groups if takers else ():
            if node not in group.nodes or costs.of(group.work(node), node) + costs.idle <= most:
                continue  # All of it would be no more than what is found.
            for step in _steps(group, node, takers, costs):
                gain = min(step.less, load[node] - load[step.taker] - step.more)
                if gain <= max(most, step.less / 4):
                    continue  # The other would have too much in its turn.
                if _crowding(step.nodes, machines) <= _crowding(step.before, machines):
                    best, most = step, gain
        if best is not None:
            return best
    return None


def _steps(group: Placed, node: int, takers: Collection[int], costs: _Costs) -> Iterator[Step]:
    """All that could be done with a group so that a node has less to do, and one of the takers more."""
    if not group.homes:
        return
    if group.led and node == group.nodes[0]:
        for other in group.nodes[1:]:
            if other in takers:
                nodes = (other, *(each for each in group.nodes if each != other))
                reason = f"moved the leader from node {node} to the less loaded node {other}"
                less, more = costs.of(group.commands, node), costs.of(group.commands, other)
                yield Step(group.name, group.nodes, nodes, reason, node, less, other, more)
    work = group.work(node)
    for other in group.homes:
        if other in takers and other not in group.nodes:
            nodes = tuple(other if each == node else each for each in group.nodes)
            reason = f"moved a replica from node {node} to the less loaded node {other}"
            less, more = costs.of(work, node) + costs.idle, costs.of(work, other) + costs.idle
            yield Step(group.name, group.nodes, nodes, reason, node, less, other, more)


def _crowding(nodes: Sequence[int], machines: Mapping[int, Machine]) -> int:
    """How many labels these nodes share."""
    labels = Counter(item for node in nodes for item in machines.get(node, NOWHERE).labels.items())
    return sum(count - 1 for count in labels.values())
