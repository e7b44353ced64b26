"""A scan of WAL segments returns the applied entries or nothing, whatever else the segments hold."""

import random
from functools import partial

import pytest

from comity.node import WriteAheadLog
from comity.node.groups.log import segment_scan
from comity.node.storage.kept_segments import KeepLimits, MemorySegmentStore
from comity.replica import NEVER
from comity.replica.effects import Effects
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry
from comity.replica.logged.recovery import entry_record, entry_records
from comity.replica.logged.segment_backlog import SegmentBacklog
from comity.security.ciphers import NONCE_PREFIX_BYTES, Cipher

GROUP = 5


class History:
    """An encrypted log with overwritten suffixes, entries that were copied forward, and rotated keys."""

    def __init__(self, rng):
        self.log, self.applied = Log(), Log()
        self.wal, self.store, keys = WriteAheadLog(), MemorySegmentStore({}, {}), {1: bytes(32)}
        self.wal.cipher = Cipher(keys, bytes(64), bytes(NONCE_PREFIX_BYTES))
        self.wal.keep_segments_in(self.store)
        self.wal.kept.limits = KeepLimits(0, NEVER, NEVER, NEVER)
        self.backlog, log, term = self.new_backlog(self.log), self.log, 1
        for _ in range(80):
            if rng.random() < 0.2 and log.last > self.applied.last:
                log.truncate(rng.randint(self.applied.last + 1, log.last))
                term += 1
                keys[term] = rng.randbytes(32)
                self.wal.cipher.set_keys(keys)
            for _ in range(rng.randint(1, 3)):
                entry = Entry(term, 0, rng.randbytes(20))
                self.wal.add(GROUP + 1, [entry_record(log.last + 1, Entry(term, 0, b"another group"))])
                self.wal.add(GROUP, [entry_record(log.append(entry), entry)])
            if rng.random() < 0.3:
                for entry in log.after(self.applied.last)[: rng.randrange(12)]:
                    self.applied.append(entry)
                self.backlog.extend(self.applied.last)
                log.compact(rng.randint(log.base, self.applied.last))
            self.write(copied_bytes=rng.choice((0, 0, NEVER)))

    def new_backlog(self, log):
        backlog = SegmentBacklog(log, Effects, partial(self.wal.locate, GROUP))
        backlog.max_bytes = 1 << 20
        return backlog

    def write(self, copied_bytes):
        copies = [(GROUP, record) for record in entry_records(self.log, copied_bytes)]
        write = self.wal.write(600, lambda: copies, lambda _: self.log.base)
        self.store.live.setdefault(write.segment, bytearray()).extend(write.data)
        self.wal.on_written(write.sequence)
        assert all(map(self.wal.kept.offer, write.removes))

    def is_readable(self, after):
        run = self.backlog.run_after(after)
        scan = segment_scan.SegmentScan(self.wal, GROUP, self.backlog, run, after, 300)
        while not (scan.page.entries or scan.error):
            scan.step()
        if found := scan.page.entries:
            scan.leave_bookmarks()
            assert found == self.applied.after(after)[: len(found)]
            assert scan.page.base_term == self.applied.term(after)
        return bool(found)


@pytest.mark.parametrize("seed", range(20))
def test_scan_finds_exactly_the_applied_entries_and_no_others_after_a_loss(monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(segment_scan, "STEP_BYTES", rng.choice((1, 10_000)))
    history = History(rng)
    indexes = rng.sample(range(history.applied.last), history.applied.last)
    assert all(map(history.is_readable, indexes))
    for name in sorted(history.store.kept)[::2]:
        data, _ = history.store.kept[name]
        del data[rng.choice((0, rng.randrange(len(data)))) :]
    assert sum(map(history.is_readable, indexes)) < len(indexes)


@pytest.mark.parametrize(("later_index", "later_term"), [(0, 0), (0, 1), (1, 0)])
def test_summary_counts_only_if_its_last_entry_is_in_the_log(later_index, later_term):
    history = History(random.Random(1))
    log = Log(history.applied.last + later_index, history.applied.last_term + later_term)
    backlog = history.new_backlog(log)
    backlog.recover(history.backlog.take_summary(), log.base)
    assert backlog.oldest == (log.base if later_index or later_term else 0)
