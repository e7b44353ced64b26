"""States that a core could tell apart have different fingerprints."""

from __future__ import annotations

from collections import OrderedDict, deque
from functools import partial
from types import SimpleNamespace

import pytest

from comity.explorer import Unexplorable
from comity.explorer.fingerprint import Fingerprints
from comity.replica import Record, SeededRng


def holders(number: int) -> list[object]:
    circle = SimpleNamespace(number=number)
    circle.itself = circle
    plain = [[number], (number,), {number}, {0: number}, deque([number]), OrderedDict(a=number)]
    calls = [lambda: number, partial(max, number), [number].append, SeededRng(number, "").word]
    return [*plain, *calls, circle, bytearray([number]), Record(number, b"")]


def test_a_number_counts_wherever_it_is_kept() -> None:
    of = Fingerprints().of
    assert list(map(of, holders(1))) == list(map(of, holders(1)))
    assert len(set(map(of, holders(1) + holders(2)))) == 2 * len(holders(1))


def test_order_and_sharing_count() -> None:
    of, shared = Fingerprints().of, [1]
    assert of({1: 0, 2: 0}) != of({2: 0, 1: 0})
    assert of([shared, shared]) != of([[1], [1]])


def test_what_cannot_be_read_is_refused() -> None:
    with pytest.raises(Unexplorable, match="holds a generator"):
        Fingerprints().of([(each for each in "ab")])
