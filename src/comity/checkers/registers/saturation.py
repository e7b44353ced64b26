"""Saturation: derives ordering constraints from reads until a fixed point or a cycle is reached.

The rule: if a read returns write w, every other write to the key that precedes the read also precedes w.
After saturating with one process's reads, the relation is acyclic exactly if that process has a legal view
(Ahmed Bouajjani, Constantin Enea, Rachid Guerraoui, Jad Hamza, "On Verifying Causal Consistency", POPL 2017,
section 5, for causal memory). The proof needs only that the process's reads are totally ordered, so it
applies to every model whose views keep them in order.
"""

from collections.abc import Sequence
from typing import NamedTuple

from comity.checkers.registers.problem import INITIAL, RegisterHistory
from comity.checkers.verdict import Limits

BIT_SET_OVERHEAD_BYTES = 64


class LimitReached(Exception):
    """A time, memory or state limit was reached; the message names it."""


class Budget:
    """The time and memory limits of a check, polled between steps."""

    def __init__(self, limits: Limits, deadline_ns: int | None) -> None:
        self._limits = limits
        self._deadline_ns = deadline_ns
        self.memory_bytes = limits.memory_bytes

    def check_deadline(self) -> None:
        """Raise `LimitReached` if the deadline has passed."""
        if self._deadline_ns is not None and self._limits.clock_ns() >= self._deadline_ns:
            raise LimitReached("time limit")

    def check_memory(self, sets: int, members: int) -> None:
        """Raise `LimitReached` if `sets` bit sets of `members` bits each would exceed the memory limit."""
        if sets * (members // 8 + BIT_SET_OVERHEAD_BYTES) > self.memory_bytes:
            raise LimitReached("memory limit")


class Step(NamedTuple):
    """An ordering constraint: the operation at position `before` precedes the one at `after`."""

    before: int
    after: int
    kind: str
    """One of session, reads-from and derived."""
    via: int = -1
    """For a derived constraint, the position of the read that implies it."""


class Closure:
    """An order on operations and its transitive closure.

    It stores each operation's direct predecessors. `preceding_writes` maps each operation to the bit set of
    all writes that precede it, once `close` has computed it.
    """

    def __init__(self, problem: RegisterHistory, nodes: Sequence[int], budget: Budget) -> None:
        self.problem = problem
        self.nodes = nodes
        self.budget = budget
        self.predecessors: dict[int, list[tuple[int, str, int]]] = {node: [] for node in nodes}
        self.preceding_writes: dict[int, int] = {}
        self.cycle: list[Step] = []

    def add(self, before: int, after: int, kind: str, via: int = -1) -> None:
        """Add the constraint that `before` precedes `after`."""
        self.predecessors[after].append((before, kind, via))

    def close(self) -> bool:
        """Compute `preceding_writes` for every operation. If the relation is cyclic, set `cycle` and return
        False.
        """
        self.budget.check_deadline()
        before = self.predecessors
        waiting = {node: len(steps) for node, steps in before.items()}
        following: dict[int, list[int]] = {node: [] for node in self.nodes}
        for node, steps in before.items():
            for earlier, _, _ in steps:
                following[earlier].append(node)
        ready = [node for node in self.nodes if not waiting[node]]
        for node in ready:  # The list grows during iteration.
            for later in following[node]:
                waiting[later] -= 1
                if not waiting[later]:
                    ready.append(later)
        if len(ready) < len(self.nodes):
            self.cycle = self._find_cycle({node for node in self.nodes if waiting[node]})
            return False
        self.budget.check_memory(len(ready), len(self.problem.writes))
        bits = self.problem.bits
        past: dict[int, int] = {}
        for node in ready:
            mask = 0
            for earlier, _, _ in before[node]:
                mask |= past[earlier] | bits[earlier]
            past[node] = mask
        self.preceding_writes = past
        return True

    def _find_cycle(self, left: set[int]) -> list[Step]:
        """Return a shortest cycle through one of the operations that the topological sort left over."""
        # Each leftover operation has a leftover predecessor, so walking backwards must reach a cycle.
        node = min(left)
        seen: set[int] = set()
        while node not in seen:
            seen.add(node)
            node = next(earlier for earlier, _, _ in self.predecessors[node] if earlier in left)
        return self._shortest_cycle_through(node, left)

    def _shortest_cycle_through(self, start: int, left: set[int]) -> list[Step]:
        reached: dict[int, Step] = {}
        queue = [start]
        for node in queue:
            for earlier, kind, via in self.predecessors[node]:
                if earlier not in left or earlier in reached:
                    continue
                reached[earlier] = Step(earlier, node, kind, via)
                if earlier == start:
                    steps = [reached[start]]
                    while steps[-1].after != start:
                        steps.append(reached[steps[-1].after])
                    return steps
                queue.append(earlier)
        return []

    def saturate(self, reads: Sequence[int]) -> bool:
        """Until nothing changes, order each write that precedes one of `reads` on its key before the write
        which that read returned. Return False if a cycle results.
        """
        problem = self.problem
        while True:
            if not self.close():
                return False
            added = False
            for read in reads:
                source = problem.writer[read]
                if source == INITIAL:
                    continue
                others = self.preceding_writes[read] & problem.key_masks[problem.keys[read]]
                others &= ~(self.preceding_writes[source] | problem.bits[source])
                for other in self.maximal_writes(others):
                    self.add(other, source, "derived", read)
                    added = True
            if not added:
                return True

    def maximal_writes(self, writes: int) -> list[int]:
        """Return the positions of those writes in the bit set `writes` that precede no other write in it.
        Constraints on the others follow by transitivity.
        """
        problem, past = self.problem, self.preceding_writes
        left = latest = writes
        while left:
            write = problem.writes[left.bit_length() - 1]
            left &= ~(past[write] | problem.bits[write])
            latest &= ~past[write]
        return problem.writes_in(latest)

    def initial_contradiction(self, reads: Sequence[int]) -> tuple[int, int] | None:
        """Return (read, write) if one of `reads` returned the initial value despite a preceding write to its
        key.
        """
        problem = self.problem
        for read in reads:
            if problem.writer[read] == INITIAL:
                mask = self.preceding_writes[read] & problem.key_masks.get(problem.keys[read], 0)
                if mask:
                    return read, problem.writes_in(mask & -mask)[0]
        return None

    def path(self, start: int, end: int) -> list[Step]:
        """Return a shortest path of constraints from `start` to `end`; empty if there is none."""
        reached: dict[int, Step] = {}
        queue = [end]
        for node in queue:
            for earlier, kind, via in self.predecessors[node]:
                if earlier in reached:
                    continue
                reached[earlier] = Step(earlier, node, kind, via)
                if earlier == start:
                    steps = [reached[start]]
                    while steps[-1].after != end:
                        steps.append(reached[steps[-1].after])
                    return steps
                queue.append(earlier)
        return []


def has_causal_cycle(problem: RegisterHistory) -> bool:
    """Return True if the causal order has a cycle. Needs no bit sets, so memory stays linear."""
    after = [-1] * len(problem)
    waiting = [0] * len(problem)
    for place, before in enumerate(problem.session):
        if before >= 0:
            waiting[place] += 1
        if not problem.is_write[place] and problem.writer[place] != INITIAL:
            waiting[place] += 1
    done = 0
    ready = [place for place, count in enumerate(waiting) if not count]
    followers: dict[int, list[int]] = {}
    for place, before in enumerate(problem.session):
        if before >= 0:
            if after[before] < 0:
                after[before] = place
            else:
                followers.setdefault(before, []).append(place)
    while ready:
        place = ready.pop()
        done += 1
        later = [*problem.readers.get(place, ()), *followers.get(place, ())]
        if after[place] >= 0:
            later.append(after[place])
        for other in later:
            waiting[other] -= 1
            if not waiting[other]:
                ready.append(other)
    return done < len(problem)


def causality(problem: RegisterHistory, budget: Budget, nodes: Sequence[int] | None = None) -> Closure:
    """Build the causal order (program order plus reads-from) on `nodes`, or on all operations. Its transitive
    closure is not computed yet.
    """
    chosen = range(len(problem)) if nodes is None else nodes
    closure = Closure(problem, chosen, budget)
    for node in chosen:
        if problem.session[node] >= 0:
            closure.add(problem.session[node], node, "session")
        if not problem.is_write[node] and problem.writer[node] != INITIAL:
            closure.add(problem.writer[node], node, "reads-from")
    return closure


def pram_order(problem: RegisterHistory, budget: Budget, reads: Sequence[int]) -> Closure:
    """Build the PRAM order for one process: program order on all writes and its `reads`, plus their
    reads-from edges.
    """
    mine = set(reads)
    nodes = [node for node in range(len(problem)) if problem.is_write[node] or node in mine]
    closure = Closure(problem, nodes, budget)
    for chain in problem.by_process.values():
        last = -1
        for node in chain:
            if not problem.is_write[node] and node not in mine:
                continue
            if last >= 0:
                closure.add(last, node, "session")
            if problem.is_acknowledged(node):
                last = node
    for read in reads:
        if problem.writer[read] != INITIAL:
            closure.add(problem.writer[read], read, "reads-from")
    return closure
