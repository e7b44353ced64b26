"""Which accesses count for eviction, and the order in which LRU and LFU rank keys."""

import pytest

from comity.store.commands.transactions import encode_exec
from comity.store.machine.access_tracker import (
    MAX_REPORTED_KEYS,
    MIN_GENERATION_KEYS,
    AccessTracker,
    used_keys,
)


def numbered(prefix, count):
    return [b"%b%d" % (prefix, number) for number in range(count)]


def test_lru_ranks_keys_by_their_last_read_or_write_across_generations():
    tracker = AccessTracker(lambda: 4, iter([5, 5, 5, 9]).__next__, lambda: None)
    written = {b"hot": 1, b"warmer": 1, b"warm": 2, b"cold": 3, b"new": 8}
    for keys in ([b"warm", b"hot"], [b"warmer"], numbered(b"other", MIN_GENERATION_KEYS), [b"hot"]):
        tracker.record_local(keys)
    ranked = sorted(written, key=lambda key: next(tracker.lru_ranks([key], [written[key]])))
    assert ranked == [b"cold", b"warm", b"warmer", b"new", b"hot"]


@pytest.mark.parametrize(("key_count", "expected"), [(0, 0), (10 * MIN_GENERATION_KEYS, 2)])
def test_a_larger_shard_remembers_more_reads(key_count, expected):
    tracker = AccessTracker(lambda: key_count, lambda: 1, lambda: None)
    tracker.record_local([b"first"])
    for prefix in (b"a", b"b"):
        tracker.record_local(numbered(prefix, MIN_GENERATION_KEYS + 1))
    assert next(tracker.lfu_ranks([b"first"], [0]))[0] == expected


def test_only_local_accesses_are_reported_and_their_number_is_limited():
    notices = []
    tracker = AccessTracker(lambda: 0, lambda: 1, lambda: notices.append(True))
    tracker.record_logged([[b"GET", b"a"]])
    tracker.record({1: 1})
    assert (notices, tracker.unreported) == ([], {})
    for prefix in (b"a", b"b", b"c"):
        tracker.record_local(numbered(prefix, MAX_REPORTED_KEYS - 1))
    assert (len(notices), len(tracker.unreported)) == (1, MAX_REPORTED_KEYS)


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (b"sinter a b".split(), b"a b"),
        (b"XREAD COUNT 1 STREAMS a b 0 0".split(), b"a b"),
        (b"INCR a".split(), b"a"),
        (b"TOUCH a b".split(), b"a b"),
        ([*b"client once id 1".split(), *encode_exec([], [[b"get", b"a"], b"+PONG\r\n", []])], b"a"),
        *[(text.split(), b"") for text in (b"TTL a", b"MEMORY USAGE a", b"SET a b", b"SCAN 0")],
        *[(text.split(), b"") for text in (b"", b"GET", b"ZUNION", b"EXEC", b"CLIENT", b"COMITY.PREPARE")],
    ],
)
def test_used_keys_are_those_whose_values_a_valid_command_needs(args, expected):
    assert list(used_keys([args])) == expected.split()


def test_idle_time_is_a_close_lower_bound_and_allows_for_forgotten_reads():
    now = 0
    tracker = AccessTracker(lambda: 0, lambda: now, lambda: None, now_s=lambda: now)
    while now < 5000:
        now += 1
        tracker.mark_time()
    for written in range(1, now, 7):
        assert 0.85 * (now - written) <= tracker.idle_seconds(b"k", written) <= now - written
    tracker.record_local([b"k"])
    now += 10
    for _ in range(3):
        assert tracker.idle_seconds(b"k", 1) == 10
        tracker.rotate()
