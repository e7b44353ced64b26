"""Sequential consistency for any data type: one legal total order that respects each process's program order.

Leslie Lamport, "How to Make a Multiprocessor Computer That Correctly Executes Multiprocess Programs", 1979.
The property is not local, so all keys are checked together. The problem is NP-complete; this is a bounded
search that caches failed configurations (progress per process, state per object).
"""

import sys
from collections.abc import Hashable, Iterator
from typing import Any

import msgspec

from comity.checkers.datatypes import REFUSED, Action, DataType
from comity.checkers.history import History, Operation, Outcome, Process
from comity.checkers.verdict import Limits, Status, Verdict

MODEL = "sequential"
DEADLINE_CHECK_INTERVAL = 512
STATE_BYTES = 400
"""Approximate memory per cached configuration, in addition to the measured size of its parts."""
MIN_ATTEMPT_STATES = 16
MAX_ATTEMPT_STATES = 2_000
"""Maximum configurations visited in each of the short searches that precede the full one."""


def check(history: History, data_type: DataType, limits: Limits, deadline_ns: int | None = None) -> Verdict:
    """Check a history for sequential consistency. Raises `UnsuitableHistory` for unsupported operations."""
    return _Search(history, data_type, limits, deadline_ns).run()


class _TimeUp(Exception):
    """The deadline has passed."""


class _Search:
    """A backtracking search for a legal total order of all operations that respects program order."""

    def __init__(
        self, history: History, data_type: DataType, limits: Limits, deadline_ns: int | None
    ) -> None:
        self.history = history
        self.data_type = data_type
        self.limits = limits
        self.deadline_ns = deadline_ns
        self.operations: list[Operation] = []
        self.actions: list[Action] = []
        self.objects: list[Hashable] = []
        """The key of the object on which each of `operations` acts."""
        self.program_orders: list[list[int]] = []
        """For each process, the positions in `operations` of those with a known outcome."""
        self.optional: list[tuple[int, int, int]] = []
        """For each indeterminate operation: (position, process number, count of the process's earlier
        operations).
        """
        self.failed_configurations: set[Any] = set()
        """Configurations known to fail, shared by all attempts."""
        self.bytes = 0
        """The estimated memory use of `failed_configurations`."""
        self.steps = 0
        self.most_ordered = 0
        """The largest number of required operations ordered so far."""
        self._index_operations(history, data_type)

    def _index_operations(self, history: History, data_type: DataType) -> None:
        counted = []
        for operation in history.operations:
            key = data_type.split(operation)
            if data_type.counts(operation):
                counted.append((operation, key))
            else:
                data_type.action(operation)
        unseen = self._unobserved_indices([operation for operation, _ in counted])
        numbers: dict[Process, int] = {}
        for operation, key in counted:
            number = numbers.setdefault(operation.process, len(numbers))
            if number == len(self.program_orders):
                self.program_orders.append([])
            if operation.index in unseen:
                continue
            place = len(self.operations)
            self.operations.append(operation)
            self.actions.append(data_type.action(operation))
            self.objects.append(key)
            if operation.outcome is Outcome.INFO:
                self.optional.append((place, number, len(self.program_orders[number])))
            else:
                self.program_orders[number].append(place)

    def _unobserved_indices(self, operations: list[Operation]) -> set[int]:
        """Return the indices of indeterminate operations that cannot have been observed, whenever they took
        effect.
        """
        by_object: dict[Hashable, list[Operation]] = {}
        for operation in operations:
            timeless = (
                msgspec.structs.replace(operation, invoked=0)
                if operation.outcome is Outcome.INFO
                else operation
            )
            by_object.setdefault(self.data_type.split(operation), []).append(timeless)
        return {
            chosen[place].index for chosen in by_object.values() for place in self.data_type.needless(chosen)
        }

    def run(self) -> Verdict:
        """Run a portfolio of short searches, then one search with the rest of the budget.

        The first short search follows completion order, and each further one prioritizes a different process.
        """
        processes = [number for number, chain in enumerate(self.program_orders) if chain]
        small = max(MIN_ATTEMPT_STATES, min(MAX_ATTEMPT_STATES, self.limits.states // (1 + len(processes))))
        try:
            for first in (-1, *processes):
                verdict = self._attempt(first, small)
                if verdict is not None:
                    return verdict
            verdict = self._attempt(-1, sys.maxsize)
        except _TimeUp:
            return self._unknown("time limit", self.most_ordered, sum(map(len, self.program_orders)))
        assert verdict is not None
        return verdict

    def _count_step(self) -> None:
        """Count one step, and raise `_TimeUp` if a periodic check finds that the deadline has passed."""
        self.steps += 1
        if self.steps % DEADLINE_CHECK_INTERVAL == 0 and self._is_past_deadline():
            raise _TimeUp

    def _attempt(self, first: int, effort: int) -> Verdict | None:
        """Run one search that tries process number `first` before the others (-1 for no preference). Return
        None if it is undecided after `effort` configurations.
        """
        states: dict[Hashable, Any] = {}
        initial = self.data_type.initial()
        chains, actions, objects = self.program_orders, self.actions, self.objects
        at = [0] * len(chains)
        used = 0
        total = sum(map(len, chains))
        done = 0
        order: list[tuple[int, int, Any]] = []
        failed = self.failed_configurations
        acting = [number for number, chain in enumerate(chains) if chain]
        tried = 0

        def place(number: int, node: int, after: Any) -> None:
            """Append the operation at position `node` to the order, leaving its object in state `after`.
            `number` is its process's number, or -1 minus its position in `optional` if it is indeterminate.
            """
            nonlocal done, used
            key = objects[node]
            order.append((number, node, states.get(key, initial)))
            states[key] = after
            if number >= 0:
                at[number] += 1
                done += 1
            else:
                used |= 1 << (-1 - number)

        def take_back(length: int) -> None:
            """Shorten the order to `length` operations."""
            nonlocal done, used
            while len(order) > length:
                number, node, before = order.pop()
                states[objects[node]] = before
                if number >= 0:
                    at[number] -= 1
                    done -= 1
                else:
                    used &= ~(1 << (-1 - number))

        def settle() -> None:
            """Append every read-only operation that is next in its process and legal now."""
            moved = True
            while moved:
                moved = False
                for number in acting:
                    chain = chains[number]
                    while at[number] < len(chain):
                        node = chain[at[number]]
                        state = states.get(objects[node], initial)
                        if not actions[node].observes or actions[node].step(state) is REFUSED:
                            break
                        place(number, node, state)
                        moved = True

        def options() -> Iterator[tuple[int, int, Any]]:
            """Yield the possible next steps lazily, since few of thousands of indeterminate operations are
            ever tried.
            """
            ready: list[tuple[int, int, Any]] = []
            for number in acting:
                if at[number] < len(chains[number]):
                    node = chains[number][at[number]]
                    after = actions[node].step(states.get(objects[node], initial))
                    if after is not REFUSED:
                        ready.append((number, node, after))
            ready.sort(key=lambda option: -(self.operations[option[1]].completed or 0))
            ready.sort(key=lambda option: option[0] == first)
            yield from reversed(ready)
            for which in range(len(self.optional) - 1, -1, -1):
                node, number, before = self.optional[which]
                if not used >> which & 1 and at[number] >= before:
                    self._count_step()
                    state = states.get(objects[node], initial)
                    after = actions[node].step(state)
                    if after is not REFUSED and after != state:
                        yield -1 - which, node, after

        def key_of() -> Any:
            """Return the cache key of the current configuration."""
            return (tuple([at[number] for number in acting]), used, frozenset(states.items()))

        stack: list[tuple[int, Iterator[tuple[int, int, Any]]]] = []
        settle()
        while done < total:
            tried += 1
            self.most_ordered = max(self.most_ordered, done)
            if tried > effort:
                return None
            self._count_step()
            stack.append((len(order), iter(()) if key_of() in failed else options()))
            while (chosen := next(stack[-1][1], None)) is None:
                length, _ = stack.pop()
                take_back(length)
                key = key_of()
                failed.add(key)
                self.bytes += STATE_BYTES + sum(map(sys.getsizeof, (*key, *states.values())))
                if len(failed) >= self.limits.states:
                    return self._unknown("limit on cached states", self.most_ordered, total)
                if self.bytes > self.limits.memory_bytes:
                    return self._unknown("memory limit", self.most_ordered, total)
                if not stack:
                    return self._violation(self.most_ordered, total)
                take_back(stack[-1][0])
            place(*chosen)
            settle()
        return self._verdict(Status.VALID)

    def _is_past_deadline(self) -> bool:
        return self.deadline_ns is not None and self.limits.clock_ns() >= self.deadline_ns

    def _unknown(self, limit: str, best: int, total: int) -> Verdict:
        return self._verdict(
            Status.UNKNOWN,
            f"the {limit} was reached; an order of {best} of {total} operations was found.",
        )

    def _violation(self, best: int, total: int) -> Verdict:
        return self._verdict(
            Status.VIOLATION,
            f"no valid order preserves the program order of every process: the longest has {best} of "
            f"{total} operations.",
            tuple(self.operations),
        )

    def _verdict(self, status: Status, explanation: str = "", witness: tuple[Operation, ...] = ()) -> Verdict:
        return Verdict(
            status=status,
            model=MODEL,
            data_type=self.data_type.name,
            key=None,
            operations=len(self.history),
            explanation=explanation,
            witness=witness,
        )
