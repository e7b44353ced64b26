import pytest

from comity.protocols.paxos.key_cache import BallotCache, KeyCache


def test_cache_returns_latest_value_of_each_key() -> None:
    cache: KeyCache[int] = KeyCache(8)
    for known in range(99):
        cache.put(b"%d" % (known % 4), known)
    assert [cache.get(b"%d" % key) for key in range(4)] == [96, 97, 98, 95]
    assert next(cache.latest(1)) == (b"2", 98)


@pytest.mark.parametrize("capacity", [1, 2, 7, 64])
def test_cache_stays_within_capacity_and_keeps_latest_half(capacity: int) -> None:
    cache: KeyCache[int] = KeyCache(capacity)
    for number in range(1000):
        cache.put(b"%d" % number, number)
        assert len(cache) <= capacity
        assert all(
            cache.get(b"%d" % last) == last for last in range(max(0, number - capacity // 2 + 1), number)
        )


def test_pop_removes_key_from_both_generations() -> None:
    cache: KeyCache[int] = KeyCache(4)
    for known in range(3):
        cache.put(b"key", known)
        cache.put(b"other %d" % known, known)
    assert cache.pop(b"key") == 2
    assert cache.get(b"key") is None
    assert cache.pop(b"key") is None


def test_ballot_cache_keeps_the_highest_ballot_across_generations_and_stays_bounded() -> None:
    cache = BallotCache(4)
    cache.put_highest([(b"a", (5, 1)), (b"b", (1, 1)), (b"a", (4, 2)), (b"b", (1, 2))])
    assert (cache.get(b"a"), cache.get(b"b")) == ((5, 1), (1, 2))
    cache.put_highest((b"%d" % number, (1, 1)) for number in range(100))
    assert len(cache) <= 4
    assert cache.get(b"99") == (1, 1)
