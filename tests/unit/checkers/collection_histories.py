"""Generators of large valid histories of sets, queues, stacks and locks, recorded from real objects."""

import random
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from comity.checkers import Event, EventType, History

BLOCKED = object()
"""Returned by `take_effect` for an operation that must wait."""


class Object(Protocol):
    """A sequential object that also generates random operations on itself."""

    def generate(self, rng: random.Random, process: int) -> tuple[str, Any]: ...

    def take_effect(self, process: int, f: str, value: Any) -> Any: ...


class FirstInFirstOut:
    """A queue of distinct numbers. It is often empty if `puts_share` is below 0.5."""

    puts, takes = "enqueue", "dequeue"

    def __init__(self, puts_share: float = 0.5) -> None:
        self.items: deque[int] = deque()
        self.next_id = 0
        self.puts_share = puts_share

    def generate(self, rng: random.Random, process: int) -> tuple[str, Any]:
        if rng.random() < self.puts_share:
            self.next_id += 1
            return self.puts, self.next_id
        return self.takes, None

    def take_effect(self, process: int, f: str, value: Any) -> Any:
        if f == self.puts:
            self.items.append(value)
            return value
        return self.remove_next() if self.items else None

    def remove_next(self) -> int:
        return self.items.popleft()


class LastInFirstOut(FirstInFirstOut):
    puts, takes = "push", "pop"

    def remove_next(self) -> int:
        return self.items.pop()


class WholeSet:
    """A set that supports adding distinct numbers and reading all elements."""

    def __init__(self, reads_share: float = 0.2) -> None:
        self.items: list[int] = []
        self.next_id = 0
        self.reads_share = reads_share

    def generate(self, rng: random.Random, process: int) -> tuple[str, Any]:
        if rng.random() < self.reads_share:
            return "read", None
        self.next_id += 1
        return "add", self.next_id

    def take_effect(self, process: int, f: str, value: Any) -> Any:
        if f == "read":
            return tuple(self.items)
        self.items.append(value)
        return value


class ElementSet:
    """A set with add, remove and contains on a few elements, and no read of the whole set."""

    def __init__(self, elements: int = 200) -> None:
        self.items: set[int] = set()
        self.elements = elements

    def generate(self, rng: random.Random, process: int) -> tuple[str, Any]:
        return rng.choice(["add", "remove", "contains"]), rng.randrange(self.elements)

    def take_effect(self, process: int, f: str, value: Any) -> Any:
        present = value in self.items
        if f == "add":
            self.items.add(value)
            return not present
        if f == "remove":
            self.items.discard(value)
        return present


class Lock:
    """A lock that each process alternately acquires and releases, with increasing fencing tokens."""

    def __init__(self, tokens: bool = True) -> None:
        self.holder: int | None = None
        self.token = 0
        self.tokens = tokens
        self.owners: set[int] = set()

    def generate(self, rng: random.Random, process: int) -> tuple[str, Any]:
        if process in self.owners:
            self.owners.discard(process)
            return "release", None
        self.owners.add(process)
        return "acquire", None

    def take_effect(self, process: int, f: str, value: Any) -> Any:
        if f == "release":
            self.holder = None
            return None
        if self.holder is not None:
            return BLOCKED
        self.holder = process
        self.token += 1
        return self.token if self.tokens else None


OBJECTS: dict[str, tuple[str, Callable[[], Object]]] = {
    "queue": ("queue", FirstInFirstOut),
    "queue, often empty": ("queue", lambda: FirstInFirstOut(0.45)),
    "queue, growing": ("queue", lambda: FirstInFirstOut(0.7)),
    "stack": ("stack", LastInFirstOut),
    "stack, often empty": ("stack", lambda: LastInFirstOut(0.45)),
    "stack, growing": ("stack", lambda: LastInFirstOut(0.7)),
    "set, read as a whole": ("set", WholeSet),
    "set, asked by element": ("set", ElementSet),
    "mutex": ("mutex", lambda: Lock(tokens=False)),
    "mutex with fencing tokens": ("mutex", Lock),
}
"""Maps a scenario name to its data type and an object factory."""


def concurrent_events(
    target: Object, seed: str, operations: int, processes: int = 10, unknown: float = 0.0
) -> list[Event]:
    """Return the events of `processes` clients that nearly always have an operation in flight.

    `unknown` is the probability that an operation gets no response, whether or not it took effect. The client
    then continues under a new process ID.
    """
    rng = random.Random(seed)
    events: list[Event] = []
    free = list(range(processes))
    next_id = processes
    begun = blocked = 0
    waiting: dict[int, tuple[str, Any]] = {}
    done: dict[int, tuple[str, Any, Any]] = {}
    while begun < operations or waiting or done:
        roll = rng.random()
        if free and begun < operations and roll < 0.6:
            process = free.pop(rng.randrange(len(free)))
            f, value = target.generate(rng, process)
            events.append(Event(process, EventType.INVOKE, f, None, value))
            waiting[process] = f, value
            begun += 1
        elif waiting and roll < 0.8:
            process = rng.choice(list(waiting))
            f, value = waiting[process]
            if unknown and rng.random() < unknown / 2:
                del waiting[process]
                events.append(Event(process, EventType.INFO, f, None, value))
                free.append(next_id)
                next_id += 1
                continue
            result = target.take_effect(process, f, value)
            if result is not BLOCKED:
                del waiting[process]
                done[process] = f, value, result
                blocked = 0
            elif (blocked := blocked + 1) > 50 * processes and not done:
                # The lock holder crashed, so the lock is never released.
                break
        elif done:
            process = rng.choice(list(done))
            f, value, result = done.pop(process)
            if unknown and rng.random() < unknown / 2:
                events.append(Event(process, EventType.INFO, f, None, value))
                free.append(next_id)
                next_id += 1
                continue
            events.append(Event(process, EventType.OK, f, None, result))
            free.append(process)
    return events


def concurrent_history(
    name: str, seed: str, operations: int, processes: int = 10, unknown: float = 0.0
) -> tuple[str, History]:
    """Return the data type and a random history of the scenario `name` in `OBJECTS`."""
    data_type, make = OBJECTS[name]
    return data_type, History.of(concurrent_events(make(), seed, operations, processes, unknown))
