"""The expiry index after removals have been flushed to the storage engine."""

import random
from collections import Counter

import pytest

from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.state.expiry import ExpiryIndex

PREFIX = layout.generation_prefix(0, 2)
FAMILY = layout.family_prefix(PREFIX, layout.FAMILY_EXPIRY)
DAY_MS = 86_400_000


class TombstoneEngine:
    """Like RocksDB before a compaction, a scan steps over each deleted key."""

    def __init__(self):
        self.records, self.crossings = {}, Counter()

    def write(self, puts):
        self.records = dict(sorted({**self.records, **dict(puts)}.items()))

    def scan(self, start, end):
        for key in [key for key in self.records if start <= key < end]:
            if self.records[key] is None:
                self.crossings[key] += 1
            else:
                yield key, b""

    def scan_bounded(self, start, end, fills_cache):
        return self.scan(start, end)


def flush(index: ExpiryIndex, engine: MemoryEngine) -> None:
    added, removed = index.begin_flush()
    puts: list[tuple[bytes, bytes | None]] = [(layout.expiry_key(FAMILY, *entry), None) for entry in removed]
    puts += [(layout.expiry_key(FAMILY, *entry), b"") for entry in added]
    engine.write(puts)
    index.end_flush()


def test_flushed_removal_does_not_reappear() -> None:
    engine = MemoryEngine()
    index = ExpiryIndex(engine, PREFIX)
    index.add(100, b"k")
    flush(index, engine)
    assert index.first() == (100, b"k"), "read ahead from the engine"
    index.remove(100, b"k")
    flush(index, engine)
    assert index.first() is None


def test_readded_key_has_its_new_expiry_time() -> None:
    engine = MemoryEngine()
    index = ExpiryIndex(engine, PREFIX)
    index.add(100, b"k")
    flush(index, engine)
    assert index.first() == (100, b"k")
    index.remove(100, b"k")
    flush(index, engine)
    index.add(900, b"k")
    assert index.first() == (900, b"k")


@pytest.mark.slow
@pytest.mark.parametrize("locks", [1, 300])
@pytest.mark.parametrize("sessions", ["renewed", "some idle", "deleted", "evicting", "restarted"])
def test_short_ttls_do_not_cross_the_same_tombstones_at_every_flush(sessions, locks, monkeypatch):
    monkeypatch.setattr("comity.store.state.expiry.READ_AHEAD_ENTRIES", 16)
    engine, chooser, deadlines = TombstoneEngine(), random.Random(1), {}
    index = ExpiryIndex(engine, PREFIX)
    for turn in range(16):
        now_ms = 5000 * turn
        for number in range(100 if turn < 6 else 0):
            key = b"session%d" % number
            if turn and not (sessions in ("some idle", "evicting") and number < 2 * turn):
                index.remove(deadlines.pop(key), key)
            if key not in deadlines and not (sessions == "deleted" and turn == 5):
                deadlines[key] = now_ms + (1 + number % 3) * DAY_MS + chooser.randrange(5000)
                index.add(deadlines[key], key)
        for number in range(locks):
            index.add(now_ms + 1 + number, b"lock%d" % number)
        flush(index, engine)
        if sessions == "restarted" and turn == 6:
            index = ExpiryIndex(engine, PREFIX)
        while index.take_due(now_ms + 1000, 100):
            pass
        expected = sorted((at, key) for key, at in deadlines.items())[: 10 if sessions == "evicting" else 1]
        for entry in expected:
            assert index.first() == entry
            index.remove(*entry)
        for entry in expected:
            index.add(*entry)
    assert max(engine.crossings.values(), default=0) <= 2


def test_tombstones_do_not_pile_up_behind_an_earlier_entry():
    engine = TombstoneEngine()
    index = ExpiryIndex(engine, PREFIX)
    assert index.first() is None
    index.add(1000, b"lock")
    for turn in range(20):
        for number in range(10):
            if turn:
                index.remove(DAY_MS + 10 * (turn - 1) + number, b"%d" % number)
            index.add(DAY_MS + 10 * turn + number, b"%d" % number)
        flush(index, engine)
        assert index.first() == (1000, b"lock")
    engine.crossings.clear()
    index.remove(1000, b"lock")
    assert index.first() == (DAY_MS + 190, b"0")
    assert not engine.crossings


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_index_matches_a_set_with_scattered_times_and_half_written_flushes(seed, monkeypatch):
    monkeypatch.setattr("comity.store.state.expiry.READ_AHEAD_ENTRIES", 1 + seed % 4)
    monkeypatch.setattr("comity.store.state.stored_expiries.MAX_SPANS", 1 + seed % 5)
    monkeypatch.setattr("comity.store.state.stored_expiries.MAX_HEAD_ENTRIES", 2 + seed % 7)
    monkeypatch.setattr("comity.store.state.expiry.REMOVALS_PER_CLEAR", 1 + seed % 3)
    chooser, engine, expected, puts = random.Random(seed), MemoryEngine(), set(), None
    times = [base + step for base in (1, 900, 5000, DAY_MS, 2**63 - 2) for step in (0, 1)]
    index = ExpiryIndex(engine, PREFIX)
    for _ in range(3000):
        draw, at = chooser.random(), chooser.choice(times)
        if draw < 0.5:
            entry = at, chooser.choice([b"", b"a", b"a\0"])
            (index.remove if entry in expected else index.add)(*entry)
            expected ^= {entry}
        elif draw < 0.55:
            taken = index.take_due(at, 9)
            assert taken == sorted(each for each in expected if each[0] <= at)[: len(taken) or None]
            expected -= set(taken)
        elif draw < 0.6:
            index.stored_keys_due(at, 9)
        elif draw < 0.7:
            first = min(expected, default=None)
            assert index.first_due(at) == (first if first and first[0] <= at else None)
            assert index.earliest_ms(at) == (first and first[0])
            assert draw < 0.65 or index.first() == first
        elif puts is None:
            engine.write((), index.take_range_to_clear())
            added, removed = index.begin_flush()
            puts = [(layout.expiry_key(FAMILY, *each), None) for each in removed]
            puts += [(layout.expiry_key(FAMILY, *each), b"") for each in added]
        elif puts:
            engine.write(puts[:4])
            del puts[:4]
        else:
            index.end_flush()
            puts = None
