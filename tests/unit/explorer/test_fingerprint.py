"""States that a protocol could distinguish have different fingerprints."""

from collections import OrderedDict, deque
from functools import partial
from types import SimpleNamespace

import pytest

from comity.explorer import Unexplorable
from comity.explorer.fingerprint import Fingerprints
from comity.replica import Record, SeededRng


def containers(number: int) -> list[object]:
    circle = SimpleNamespace(number=number)
    circle.itself = circle
    plain = [[number], (number,), {number}, {0: number}, deque([number]), OrderedDict(a=number)]
    calls = [lambda: number, partial(max, number), [number].append, SeededRng(number, "").word]
    return [*plain, *calls, circle, bytearray([number]), Record(number, b"")]


def test_fingerprint_covers_values_in_every_kind_of_container() -> None:
    of = Fingerprints().digest_of
    assert list(map(of, containers(1))) == list(map(of, containers(1)))
    assert len(set(map(of, containers(1) + containers(2)))) == 2 * len(containers(1))


def test_dict_order_and_aliasing_affect_fingerprint() -> None:
    of, shared = Fingerprints().digest_of, [1]
    assert of({1: 0, 2: 0}) != of({2: 0, 1: 0})
    assert of([shared, shared]) != of([[1], [1]])


def test_generator_in_state_is_rejected() -> None:
    with pytest.raises(Unexplorable, match="holds a generator"):
        Fingerprints().digest_of([(each for each in "ab")])
