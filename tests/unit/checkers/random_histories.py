"""Generator of small random histories with ok, fail and info outcomes, and sometimes wrong results."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tests.unit.checkers.brute_force import ERROR, CommandFailed, Specification

from comity.checkers import Event, EventType, History


@dataclass
class _InFlight:
    """An operation in flight, with its planned outcome and, once it has taken effect, its result."""

    key: int
    f: str
    value: Any
    outcome: str
    done: bool = False
    result: Any = None


Draw = Callable[[random.Random], tuple[str, Any]]
"""A function that generates a random operation as (f, value)."""

Corrupt = Callable[[random.Random, str, Any], Any]
"""A function that replaces a correct result with one that is probably wrong."""


def random_history(
    random_: random.Random,
    specification: Specification,
    initial: Any,
    draw: Draw,
    corrupt: Corrupt,
    operations: int,
    processes: int,
    keys: int = 1,
    corruption: float = 0.5,
    unknown: float | None = None,
) -> History:
    """Return a random interleaving of operations by several processes.

    A successful operation takes effect between its invocation and its response. One of unknown outcome may
    also take effect later or never, and a failed one never does.

    `corruption` is the probability that the history has corrupted results. `unknown` is the probability that
    an operation's outcome is unknown; None picks it at random per history.
    """
    states: dict[int, Any] = dict.fromkeys(range(keys), initial)
    corrupt_probability = 0.25 if random_.random() < corruption else 0.0
    if unknown is None:
        unknown = random_.choice([0.0, 0.15, 0.4])
    events: list[Event] = []
    open_: dict[int, _InFlight] = {}
    lingering: list[_InFlight] = []
    free = list(range(processes))
    fresh = processes
    begun = 0
    while begun < operations or open_:
        if lingering and random_.random() < 0.1:
            _take_effect(states, lingering.pop(random_.randrange(len(lingering))), specification)
        if begun < operations and free and (not open_ or random_.random() < 0.5):
            process = free.pop(random_.randrange(len(free)))
            f, value = draw(random_)
            outcome = "info" if random_.random() < unknown else "fail" if random_.random() < 0.05 else "ok"
            open_[process] = _InFlight(random_.randrange(keys), f, value, outcome)
            events.append(Event(process, EventType.INVOKE, f, open_[process].key, value))
            begun += 1
            continue
        process = random_.choice(list(open_))
        operation = open_[process]
        if operation.outcome == "info":
            if random_.random() < 0.5:
                lingering.append(operation)
            if random_.random() < 0.5:
                events.append(Event(process, EventType.INFO, operation.f, operation.key, operation.value))
            # The process crashed; its client continues under a new process ID.
            free.append(fresh)
            fresh += 1
        elif operation.outcome == "fail":
            events.append(Event(process, EventType.FAIL, operation.f, operation.key, operation.value))
            free.append(process)
        elif not operation.done:
            _take_effect(states, operation, specification)
            continue
        else:
            result = (
                corrupt(random_, operation.f, operation.result)
                if random_.random() < corrupt_probability
                else operation.result
            )
            reported = (
                operation.value if operation.f in {"write", "put", "append", "delete", "cas"} else result
            )
            events.append(Event(process, EventType.OK, operation.f, operation.key, reported))
            free.append(process)
        del open_[process]
    return History.of(events)


def _take_effect(states: dict[int, Any], operation: _InFlight, specification: Specification) -> None:
    try:
        states[operation.key], operation.result = specification(
            states[operation.key], operation.f, operation.value
        )
    except CommandFailed:
        operation.result = ERROR
    if operation.f == "cas" and operation.result is False:
        operation.outcome = "fail"
    operation.done = True
