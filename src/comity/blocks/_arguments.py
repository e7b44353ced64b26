"""Checks of a caller's arguments. A wrong type raises `TypeError`, and a wrong value `ValueError`."""

import math
import time
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

from comity.units import SECOND_NS

MAX_INTEGER = (1 << 31) - 1
_CLOCKS_IN_OTHER_UNITS: tuple[object, ...] = (
    time.time_ns,
    time.monotonic_ns,
    time.perf_counter_ns,
    datetime.now,
    datetime.utcnow,
)

type AnyKey = str | bytes | int | UUID


def integer(name: str, value: int, low: int = 1, high: int = MAX_INTEGER) -> int:
    """Return `value` if it is an integer from `low` to `high`."""
    if type(value) is not int:
        raise TypeError(f"{name} must be an integer, not {value!r}")
    if not low <= value <= high:
        raise ValueError(f"{name} must be from {low} to {high}, not {value}")
    return value


def boolean(name: str, value: bool) -> bool:
    """Return `value` if it is True or False. A string from a configuration file would always be true."""
    if not isinstance(value, bool):
        raise TypeError(f"{name} must be True or False, not {value!r}")
    return value


def number(name: str, value: float) -> float:
    """Return `value` if it is a finite number that is not negative."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number, not {value!r}")
    if not 0 <= value < math.inf:
        raise ValueError(f"{name} must be a finite number from 0 up, not {value}")
    return value


def clock_function(clock: Callable[[], float]) -> Callable[[], float]:
    """Return `clock` if it can be called, and is not known to return another unit."""
    if not callable(clock):
        raise TypeError(f"clock must be a function that returns seconds, not {clock!r}")
    if clock in _CLOCKS_IN_OTHER_UNITS:
        raise TypeError(f"clock must return seconds, as time.time does, but {clock.__name__} does not")
    return clock


def in_seconds(duration: float | timedelta) -> float:
    """Convert a `timedelta` to seconds. The caller checks the result."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def duration_ns(name: str, seconds: float, max_s: int = MAX_INTEGER) -> int:
    """Convert a duration of at least a millisecond to nanoseconds."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {seconds!r}")
    if not 0.001 <= seconds <= max_s:
        raise ValueError(f"{name} must be from 0.001 to {max_s} seconds, not {seconds}")
    return round(seconds * SECOND_NS)


def text_bytes(name: str, value: str) -> bytes:
    """Encode a string as UTF-8."""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a string, not {type(value).__name__}")
    return value.encode()


def id_bytes(name: str, value: str | int | UUID) -> bytes:
    """Encode an ID as its text, so that 42 and "42" are the same."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bool) or not isinstance(value, int | UUID):
        raise TypeError(f"{name} must be a string, an integer or a UUID, not {type(value).__name__}")
    return b"%d" % value if isinstance(value, int) else str(value).encode()


def key_bytes(key: AnyKey) -> bytes:
    """Return a key as bytes."""
    return key if isinstance(key, bytes) else id_bytes("a key", key)


def reject_single_string(name: str, values: Iterable[object]) -> None:
    """Reject a string in place of a collection, where each character would count as an element."""
    if isinstance(values, str | bytes):
        raise TypeError(f"{name} must be a collection such as a list, not a single string")


def collection[T](name: str, values: Iterable[T]) -> list[T]:
    """Return the elements of any iterable but a string."""
    reject_single_string(name, values)
    try:
        elements = iter(values)
    except TypeError:
        raise TypeError(f"{name} must be a collection such as a list, not {values!r}") from None
    return list(elements)


def with_weights[T](name: str, given: Iterable[T], weights: Iterable[Any] | None) -> list[tuple[T, Any]]:
    """Pair each element with its weight, from a list in the same order or a mapping. The default is 1."""
    listed = collection(name, given)
    if weights is None:
        weights = [1] * len(listed)
    elif isinstance(weights, Mapping):
        if unknown := [each for each in weights if each not in listed]:
            raise ValueError(f"weights has {unknown[0]!r}, which is not one of the {name}")
        weights = [weights.get(each, 1) for each in listed]
    elif isinstance(given, set | frozenset) or isinstance(weights, set | frozenset):
        raise TypeError(
            f"a set has no order, so the weights would go to arbitrary {name}: pass weights as a dict"
        )
    weights = collection("weights", weights)
    if len(weights) != len(listed):
        raise ValueError(f"there are {len(listed)} {name} but {len(weights)} weights")
    return list(zip(listed, weights, strict=True))
