from __future__ import annotations

import pytest

from comity.protocols.paxos.key_cache import KeyCache


def test_cache_returns_latest_value_of_each_key() -> None:
    recent: KeyCache[int] = KeyCache(8)
    for known in range(99):
        recent.put(b"%d" % (known % 4), known)
    assert [recent.get(b"%d" % key) for key in range(4)] == [96, 97, 98, 95]
    assert next(recent.latest(1)) == (b"2", 98)


@pytest.mark.parametrize("most", [1, 2, 7, 64])
def test_cache_stays_within_capacity_and_keeps_latest_half(most: int) -> None:
    recent: KeyCache[int] = KeyCache(most)
    for number in range(1000):
        recent.put(b"%d" % number, number)
        assert len(recent) <= most
        assert all(recent.get(b"%d" % last) == last for last in range(max(0, number - most // 2 + 1), number))


def test_pop_removes_key_from_both_generations() -> None:
    recent: KeyCache[int] = KeyCache(4)
    for known in range(3):
        recent.put(b"key", known)
        recent.put(b"other %d" % known, known)
    assert recent.pop(b"key") == 2
    assert recent.get(b"key") is None
    assert recent.pop(b"key") is None
