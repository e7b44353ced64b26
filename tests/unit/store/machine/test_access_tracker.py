"""The order in which LRU eviction ranks keys."""

from comity.store.machine.access_tracker import AccessTracker


def test_lru_ranks_keys_by_their_last_read_or_write_across_generations():
    tracker = AccessTracker()
    tracker.generation_keys = 1
    written = {b"hot": 1, b"warm": 2, b"cold": 3, b"new": 8}
    tracker.record_reads([[b"MGET", b"warm", b"hot"]], 5)
    tracker.record_reads([[b"GET", b"hot"]], 9)
    assert sorted(written, key=lambda key: tracker.lru_rank(key, written[key])) == [
        b"cold",
        b"warm",
        b"new",
        b"hot",
    ]
