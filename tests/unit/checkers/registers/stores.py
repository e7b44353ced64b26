"""Simulated register stores that generate long histories, each satisfying one model and no stronger one.

Six processes work on ten keys. Operations overlap only in `Regular` and `Safe`. Each written value is the
number of its operation, so it is unique.
"""

import random
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable
from itertools import takewhile

from comity.checkers import Event, EventType, History

PROCESSES = 6
KEYS = 10
RECENT = 40
"""The number of most recent writes to a key that a read may choose from."""

Write = tuple[int, int, str, int]
"""A write as (process, sequence number within the process, key, value)."""


class WeakStore:
    """Base class that generates a random history. Subclasses decide what each read returns."""

    def __init__(self, seed: int, operations: int) -> None:
        self.random = random.Random(seed)
        self.events: list[Event] = []
        self.writes: dict[str, list[Write]] = {f"x{number}": [] for number in range(KEYS)}
        self.writes_by_process: list[list[Write]] = [[] for _ in range(PROCESSES)]
        self.prepare()
        for number in range(operations):
            process = self.random.randrange(PROCESSES)
            key = f"x{self.random.randrange(KEYS)}"
            if self.random.random() < 0.4:
                write = (process, len(self.writes_by_process[process]), key, number)
                self.add(process, "write", key, number, number)
                self.on_write(write)
                self.writes[key].append(write)
                self.writes_by_process[process].append(write)
            else:
                found = self.read(process, key)
                self.add(process, "read", key, None, None if found is None else found[3])
        self.end()

    def add(self, process: int, f: str, key: str, value: int | None, result: int | None) -> None:
        self.events.append(Event(process, EventType.INVOKE, f, key, value))
        self.events.append(Event(process, EventType.OK, f, key, result))

    def history(self) -> History:
        return History.of(self.events)

    def prepare(self) -> None:
        """Initialize the subclass's state before the first operation."""

    def on_write(self, write: Write) -> None:
        """Handle a write just before it is added to `writes`."""

    def read(self, process: int, key: str) -> Write | None:
        """Return the write that a read observes, or None for the initial value."""
        raise NotImplementedError

    def end(self) -> None:
        """Append any final operations."""

    def one_of(self, key: str, allowed: Callable[[Write | None], bool]) -> Write | None:
        """Return a random recent write to `key`, or None, that satisfies `allowed`. The latest write always
        does.
        """
        choices: list[Write | None] = [None, *self.writes[key][-RECENT:]]
        for _ in range(8):
            found = self.random.choice(choices)
            if allowed(found):
                return found
        return next(found for found in reversed(choices) if allowed(found))


class Replicated(WeakStore):
    """A store in which each process reads only its own replica, and writes propagate asynchronously.

    If `causal_delivery` is set, a write waits for everything that its author had seen; otherwise only for the
    author's earlier writes. If `arbitrated` is set, the write with the higher Lamport timestamp wins;
    otherwise the last one to arrive.
    """

    causal_delivery = True
    arbitrated = False

    def prepare(self) -> None:
        self.stored: list[dict[str, Write]] = [{} for _ in range(PROCESSES)]
        self.applied = [[0] * PROCESSES for _ in range(PROCESSES)]
        self.needs: dict[int, list[int]] = {}
        self.stamps: dict[int, tuple[int, int]] = {}
        self.clocks = [0] * PROCESSES

    def on_write(self, write: Write) -> None:
        process, _, _, value = write
        self.clocks[process] += 1
        self.stamps[value] = (self.clocks[process], process)
        self.needs[value] = list(self.applied[process])
        self.apply(process, write)

    def apply(self, replica: int, write: Write) -> None:
        process, _, key, value = write
        self.applied[replica][process] += 1
        self.clocks[replica] = max(self.clocks[replica], self.stamps[value][0])
        stored = self.stored[replica].get(key)
        if stored is None or not self.arbitrated or self.stamps[stored[3]] < self.stamps[value]:
            self.stored[replica][key] = write

    def read(self, process: int, key: str) -> Write | None:
        for _ in range(self.random.randint(0, 3)):
            self.deliver(process, self.random.randrange(PROCESSES))
        return self.stored[process].get(key)

    def deliver(self, replica: int, sender: int) -> None:
        """Apply the next write from `sender` at `replica` if its dependencies are satisfied."""
        at = self.applied[replica][sender]
        if sender == replica or at == len(self.writes_by_process[sender]):
            return
        write = self.writes_by_process[sender][at]
        needs = self.needs[write[3]]
        if not self.causal_delivery or all(
            have >= need for have, need in zip(self.applied[replica], needs, strict=True)
        ):
            self.apply(replica, write)


class Causal(Replicated):
    pass


class CausalConvergence(Replicated):
    arbitrated = True

    def end(self) -> None:
        """Append operations that violate causal memory, which the random history might satisfy by chance.

        Process 1 reads its own write to x although its other reads order process 0's write after it.
        """
        for key in ("z", "x", "y"):
            self.add(0, "write", key, 1, 1)
        self.add(1, "write", "x", 2, 2)
        for key, found in (("z", None), ("y", 1), ("x", 2)):
            self.add(1, "read", key, None, found)


class Pram(Replicated):
    causal_delivery = False


class ReadYourWrites(WeakStore):
    """A store whose reads return the process's own last write to the key, or any other process's write."""

    def read(self, process: int, key: str) -> Write | None:
        own = next((w for w in reversed(self.writes_by_process[process]) if w[2] == key), None)

        def allowed(found: Write | None) -> bool:
            return found == own or (found is not None and found[0] != process)

        return self.one_of(key, allowed) if self.random.random() < 0.8 else own


class MonotonicReads(WeakStore):
    """A store whose reads repeat the previous result or return a newer write by some author."""

    def prepare(self) -> None:
        self.current: dict[tuple[int, str], Write] = {}
        self.newest: dict[tuple[int, str, int], int] = {}

    def read(self, process: int, key: str) -> Write | None:
        current = self.current.get((process, key))

        def allowed(found: Write | None) -> bool:
            if found is None or found == current:
                return current is None or found is not None
            return found[1] > self.newest.get((process, key, found[0]), -1)

        choices = self.writes[key][-RECENT:]
        found = self.random.choice([current, *choices])
        if not allowed(found):
            found = current
        if found is not None:
            self.current[process, key] = found
            self.newest[process, key, found[0]] = found[1]
        return found


class MonotonicWrites(WeakStore):
    """A store in which reading a write rules out anything older than its author's earlier writes."""

    def prepare(self) -> None:
        self.frontier = [[-1] * PROCESSES for _ in range(PROCESSES)]
        self.sequence_numbers: dict[tuple[int, str], list[int]] = defaultdict(lambda: [-1])

    def on_write(self, write: Write) -> None:
        process, number, key, _ = write
        self.sequence_numbers[process, key].append(number)

    def read(self, process: int, key: str) -> Write | None:
        frontier = self.frontier[process]

        def newest_known(author: int) -> int:
            """Return the sequence number of `author`'s last write to the key within the frontier, or -1."""
            numbers = self.sequence_numbers[author, key]
            return numbers[bisect_right(numbers, frontier[author]) - 1]

        def allowed(found: Write | None) -> bool:
            if found is None:
                return all(newest_known(author) < 0 for author in range(PROCESSES))
            return found[1] >= newest_known(found[0])

        found = self.one_of(key, allowed)
        if found is not None:
            frontier[found[0]] = max(frontier[found[0]], found[1])
        return found


class WritesFollowReads(WeakStore):
    """A store in which reading a write rules out anything older than the values its author had read.

    Sets of writes are bitmasks indexed by value.
    """

    def prepare(self) -> None:
        self.follows: dict[int, int] = {}
        self.had_read = [0] * PROCESSES
        self.required = [0] * PROCESSES
        self.shown = [0] * PROCESSES
        self.key_bits: dict[str, int] = {}

    def on_write(self, write: Write) -> None:
        process, _, key, value = write
        self.follows[value] = self.had_read[process]
        self.key_bits[key] = self.key_bits.get(key, 0) | 1 << value

    def read(self, process: int, key: str) -> Write | None:
        def allowed(found: Write | None) -> bool:
            if found is None:
                return not self.required[process] & self.key_bits.get(key, 0)
            known = self.required[process] | self.shown[process]
            later = takewhile(lambda w: w != found, reversed(self.writes[key]))
            return not any(
                known >> w[3] & 1 and (w[0] == found[0] or self.follows[w[3]] >> found[3] & 1) for w in later
            )

        found = self.one_of(key, allowed)
        if found is not None:
            self.had_read[process] |= self.follows[found[3]] | 1 << found[3]
            self.required[process] |= self.follows[found[3]]
            self.shown[process] |= 1 << found[3]
        return found


class Eventual(WeakStore):
    """A store whose reads return any recent value, until all processes agree at the end."""

    def read(self, process: int, key: str) -> Write | None:
        return self.one_of(key, lambda _: True)

    def end(self) -> None:
        self.events.append(Event("nemesis", EventType.INFO, "quiesce"))
        for key, writes in self.writes.items():
            final = self.random.choice(writes)[3]
            for process in range(PROCESSES):
                self.add(process, "read", key, None, final)


class Regular(WeakStore):
    """A store in which reads that overlap a write return either the old or the new value."""

    anything = False

    def read(self, process: int, key: str) -> Write | None:
        return self.writes[key][-1] if self.writes[key] else None

    def add(self, process: int, f: str, key: str, value: int | None, result: int | None) -> None:
        if f == "read" or self.random.random() < 0.5:
            super().add(process, f, key, value, result)
            return
        # The other processes read while the write is in flight.
        self.events.append(Event(process, EventType.INVOKE, f, key, value))
        for reader in range(PROCESSES):
            if reader != process and self.writes.get(key):
                old = self.writes[key][-1][3]
                observed = self.random.choice((value, old, value, old, -1 if self.anything else old))
                super().add(reader, "read", key, None, observed)
        self.events.append(Event(process, EventType.OK, f, key, value))


class Safe(Regular):
    anything = True


STORES: dict[str, type[WeakStore]] = {
    "causal": Causal,
    "causal-convergence": CausalConvergence,
    "pram": Pram,
    "read-your-writes": ReadYourWrites,
    "monotonic-reads": MonotonicReads,
    "monotonic-writes": MonotonicWrites,
    "writes-follow-reads": WritesFollowReads,
    "eventual": Eventual,
    "regular": Regular,
    "safe": Safe,
}
