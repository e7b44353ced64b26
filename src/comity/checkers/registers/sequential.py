"""Sequential consistency of registers: saturation first, then a search.

The problem is NP-complete even with distinct values (Gibbons & Korach 1997). Constraints that hold in every
valid order are derived first, and a cycle among them is a violation. Otherwise a memoized backtracking search
looks for a total order that respects them.
"""

from collections.abc import Hashable

from comity.checkers.registers.problem import INITIAL, RegisterHistory
from comity.checkers.registers.saturation import Budget, Closure, LimitReached, Step, causality

DEADLINE_CHECK_INTERVAL = 1024


def saturated(problem: RegisterHistory, budget: Budget) -> tuple[Closure, list[Step]]:
    """Derive the constraints that hold in every valid order, and return them with a cycle (empty if none).

    In addition to the rule of `Closure.saturate`, a read precedes every write to its key that follows the
    write it returned, and a read of the initial value precedes every write to its key.
    """
    closure = causality(problem, budget)
    reads = [place for place in range(len(problem)) if not problem.is_write[place]]
    by_key: dict[Hashable, list[int]] = {}
    for write in problem.writes:
        by_key.setdefault(problem.keys[write], []).append(write)
    for read in reads:
        if problem.writer[read] == INITIAL:
            for write in by_key.get(problem.keys[read], ()):
                closure.add(read, write, "derived", read)
    derived: set[tuple[int, int]] = set()
    while True:
        if not closure.saturate(reads):
            return closure, closure.cycle
        added = False
        for write in problem.writes:
            # Only the immediately preceding writes to the same key matter; the rest follow by transitivity.
            for other in closure.maximal_writes(
                closure.preceding_writes[write] & problem.key_masks[problem.keys[write]]
            ):
                if (other, write) in derived:
                    continue
                derived.add((other, write))
                for read in problem.readers.get(other, ()):
                    closure.add(read, write, "derived", read)
                    added = True
            budget.check_deadline()
            if len(derived) * 150 > budget.memory_bytes:
                raise LimitReached("memory limit")
        if not added:
            return closure, []


def search(problem: RegisterHistory, closure: Closure, budget: Budget, states: int) -> list[int] | None:
    """Return a legal total order as a list of positions, or None if there is none. Raises `LimitReached`."""
    count = len(problem)
    waiting = {node: len(steps) for node, steps in closure.predecessors.items()}
    following: dict[int, list[int]] = {node: [] for node in closure.nodes}
    for node, steps in closure.predecessors.items():
        for earlier, _, _ in steps:
            following[earlier].append(node)
    unread = {write: len(problem.readers.get(write, ())) for write in problem.writes}
    holds: dict[Hashable, int] = {}
    ready = {node for node in closure.nodes if not waiting[node]}
    order: list[int] = []
    failed: set[tuple[frozenset[int], frozenset[int]]] = set()
    undo: list[tuple[int, int]] = []

    def place(node: int) -> None:
        """Append the operation at position `node` to the order."""
        ready.discard(node)
        order.append(node)
        previous = holds.get(problem.keys[node], INITIAL)
        undo.append((node, previous))
        if problem.is_write[node]:
            holds[problem.keys[node]] = node
        elif problem.writer[node] != INITIAL:
            unread[problem.writer[node]] -= 1
        for later in following[node]:
            waiting[later] -= 1
            if not waiting[later]:
                ready.add(later)

    def take_back(length: int) -> None:
        """Shorten the order to `length` operations."""
        while len(order) > length:
            order.pop()
            node, previous = undo.pop()
            for later in following[node]:
                if not waiting[later]:
                    ready.discard(later)
                waiting[later] += 1
            if problem.is_write[node]:
                holds[problem.keys[node]] = previous
            elif problem.writer[node] != INITIAL:
                unread[problem.writer[node]] += 1
            ready.add(node)

    def settle() -> None:
        """Place every read that is legal now. Reads change nothing, so placing them early is always safe."""
        moved = True
        while moved:
            moved = False
            for node in sorted(ready):
                if (
                    not problem.is_write[node]
                    and holds.get(problem.keys[node], INITIAL) == problem.writer[node]
                ):
                    place(node)
                    moved = True

    def choices() -> list[int]:
        """Return the writes that can come next without overwriting a write whose reads are not all placed."""
        possible = []
        for node in sorted(ready, reverse=True):
            if problem.is_write[node]:
                current = holds.get(problem.keys[node], INITIAL)
                if current == INITIAL or not unread[current]:
                    possible.append(node)
        return possible

    stack: list[tuple[int, list[int]]] = []
    tried = 0
    settle()
    while len(order) < count:
        tried += 1
        if tried % DEADLINE_CHECK_INTERVAL == 0:
            budget.check_deadline()
        key = (frozenset(ready), frozenset(holds.values()))
        stack.append((len(order), [] if key in failed else choices()))
        while not stack[-1][1]:
            length, _ = stack.pop()
            take_back(length)
            failed.add((frozenset(ready), frozenset(holds.values())))
            if len(failed) > states:
                raise LimitReached("limit on cached states")
            if len(failed) * 500 > budget.memory_bytes:
                raise LimitReached("memory limit")
            if not stack:
                return None
            take_back(stack[-1][0])
        place(stack[-1][1].pop())
        settle()
    return order
