"""Checks of a caller's arguments. A wrong type raises `TypeError`, and a wrong value `ValueError`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TypeVar

from comity.units import SECOND_NS

MAX_INTEGER = (1 << 31) - 1

T = TypeVar("T")


def integer(name: str, value: int, low: int = 1, high: int = MAX_INTEGER) -> int:
    """Return `value` if it is an integer from `low` to `high`."""
    if type(value) is not int:
        raise TypeError(f"{name} must be an integer, not {value!r}")
    if not low <= value <= high:
        raise ValueError(f"{name} must be from {low} to {high}, not {value}")
    return value


def number(name: str, value: float) -> float:
    """Return `value` if it is a finite number that is not negative."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number, not {value!r}")
    if not 0 <= value < math.inf:
        raise ValueError(f"{name} must be a finite number from 0 up, not {value}")
    return value


def clock_function(clock: Callable[[], float]) -> Callable[[], float]:
    """Return `clock` if it can be called."""
    if not callable(clock):
        raise TypeError(f"clock must be a function that returns seconds, not {clock!r}")
    return clock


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


def key_bytes(key: str | bytes) -> bytes:
    """Return a key as bytes."""
    return key if isinstance(key, bytes) else text_bytes("a key", key)


def reject_single_string(name: str, values: Iterable[object]) -> None:
    """Reject a string in place of a collection, where each character would count as an element."""
    if isinstance(values, str | bytes):
        raise TypeError(f"{name} must be a collection such as a list, not a single string")


def collection(name: str, values: Iterable[T]) -> list[T]:
    """Return the elements of any iterable but a string."""
    reject_single_string(name, values)
    try:
        elements = iter(values)
    except TypeError:
        raise TypeError(f"{name} must be a collection such as a list, not {values!r}") from None
    return list(elements)
