"""A backlog on an engine, compared with the list of all entries."""

import random
from contextlib import suppress
from itertools import combinations

import pytest

from comity.replica import Effects
from comity.replica.logged.backlog import Backlog, page_after
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry
from comity.store.engines.memory import MemoryEngine
from comity.store.persistence import backlog as stored


class CrashingEngine(MemoryEngine):
    writes_left = -1

    def write(self, puts, clear=()):
        self.writes_left -= 1
        if self.writes_left == -1:
            raise InterruptedError
        super().write(puts, clear)


def write(backlog, engine):
    for change in backlog.take_changes():
        stored.write_change(engine, 1, *change)


def reopened(log, engine, keep_bytes=3000, applied=None):
    backlog = Backlog(log, Effects)
    backlog.recover(stored.read_summary(engine, 1), applied or log.last)
    backlog.block_bytes, backlog.keep_bytes, backlog.max_bytes = 300, keep_bytes, keep_bytes
    write(backlog, engine)
    return backlog


@pytest.mark.parametrize("seed", range(5))
def test_crash_between_any_two_writes_leaves_no_gap(seed, monkeypatch):
    monkeypatch.setattr(stored, "PART_BYTES", 100)
    rng, log, engine, entries = random.Random(seed), Log(), CrashingEngine(), []
    backlog = reopened(log, engine)
    for term in range(1, 40):
        for _ in range(rng.randrange(1, 5)):
            entries.append(Entry(term, 0, rng.randbytes(rng.randrange(200))))
            log.append(entries[-1])
        backlog.extend(log.last)
        engine.writes_left = rng.randrange(8) if term % 3 else -1
        with suppress(InterruptedError):
            write(backlog, engine)
            log.compact(rng.randint(log.base, log.last))
        engine.writes_left = -1
        backlog = reopened(log, engine)
        if backlog.base < log.base:
            page = page_after(backlog.base, stored.read_blocks(engine, 1, 0, 10_000))
            assert page.last >= log.base
            assert page.entries == entries[backlog.base : page.last]
    assert 2500 < backlog.size_bytes <= 3000


@pytest.mark.parametrize(
    ("base", "term", "applied", "is_kept"),
    [(9, 1, 9, True), (9, 2, 9, False), (10, 1, 10, False), (9, 1, 8, False)],
)
def test_backlog_is_adopted_only_by_the_history_that_it_belongs_to(base, term, applied, is_kept):
    log, engine = Log(), MemoryEngine()
    backlog = reopened(log, engine)
    for _ in range(9):
        backlog.extend(log.append(Entry(1, 0, b"x")))
    write(backlog, engine)
    assert reopened(Log(base, term), engine, applied=applied).base == (0 if is_kept else base)
    assert stored.has_records(engine, 1) == is_kept


def test_summary_stays_small_however_many_blocks_there_are():
    log = Log()
    backlog = reopened(log, MemoryEngine(), 1 << 30)
    for _ in range(3000):
        log.append(Entry(1, 0, bytes(300)))
    backlog.extend(log.last)
    (change,) = backlog.take_changes()
    assert len(change.summary) < len(change.added) == 3000


def compacted_backlog():
    """Return a backlog with five blocks of one entry, which have left the log, and its engine."""
    log, engine = Log(), MemoryEngine()
    backlog = reopened(log, engine)
    for _ in range(5):
        backlog.extend(log.append(Entry(1, 0, bytes(300))))
    write(backlog, engine)
    log.compact(5)
    return backlog, engine


def test_page_is_made_only_of_consecutive_blocks_that_have_the_next_entry():
    blocks = list(stored.read_blocks(compacted_backlog()[1], 1, 0, 10_000))
    for count in range(6):
        for bases in combinations(range(5), count):
            page = page_after(2, [blocks[base] for base in bases])
            assert (page is not None) == (2 in bases and bases[-1] - bases[0] == count - 1), bases


def test_entries_from_before_an_installed_snapshot_are_deleted():
    backlog, engine = compacted_backlog()
    backlog.log.reset(9, 2)
    backlog.extend(backlog.log.append(Entry(2, 0, b"x")))
    write(backlog, engine)
    assert [base for base, _, _ in stored.read_blocks(engine, 1, 0, 10_000)] == [backlog.base] == [9]


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_failed_read_gives_up_the_backlog_unless_it_was_abandoned(is_abandoned):
    effects, log = Effects(), Log(5, 1)
    backlog = Backlog(log, lambda: effects)
    backlog.recover(stored.read_summary(compacted_backlog()[1], 1), 5)
    assert backlog.page(2, 1) is None
    backlog.retain_pages([] if is_abandoned else [2])
    backlog.on_read(effects.snapshot[-1], None)
    assert backlog.base == (0 if is_abandoned else 5)
