"""Scans of WAL segments share one pass, and return the applied entries or nothing, whatever else is there."""

import random
from functools import partial

import pytest

from comity.node.groups.log import segment_scan
from comity.node.storage import segment_cache
from comity.node.storage.kept_segments import KeepLimits, MemorySegmentStore
from comity.node.storage.wal import WriteAheadLog
from comity.replica import NEVER
from comity.replica.effects import Effects
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Entry
from comity.replica.logged.recovery import entry_record, entry_records
from comity.replica.logged.segment_backlog import SegmentBacklog
from comity.security.ciphers import NONCE_PREFIX_BYTES, Cipher


class Shard:
    """A log whose suffix can be replaced. `applied` is the model of what a scan may return."""

    def __init__(self, wal, number):
        self.wal, self.number, self.log, self.applied = wal, number, Log(), Log()
        self.backlog = self.new_backlog(self.log)
        self.term = 1
        self.replaced = None
        """The first index and the entries of the suffix that was replaced last."""
        self.reversals = 0

    def new_backlog(self, log):
        backlog = SegmentBacklog(log, Effects, partial(self.wal.locate, self.number))
        backlog.max_bytes = 1 << 20
        return backlog

    def append(self, entry):
        self.wal.add(self.number, [entry_record(self.log.append(entry), entry)])

    def change_leader(self, rng):
        """Replace a suffix by entries of a new term, or bring back an older one, as in Raft's Figure 8."""
        log, (first, earlier), self.replaced = self.log, self.replaced or (0, []), None
        if first > self.applied.last:
            log.truncate(first)
            for entry in earlier:
                self.append(entry)
            self.reversals += 1
        elif log.last > self.applied.last:
            first = rng.randint(self.applied.last + 1, log.last)
            self.replaced = first, log.after(first - 1)
            log.truncate(first)
        self.term += 1

    def apply(self, count):
        for entry in self.log.after(self.applied.last)[:count]:
            self.applied.append(entry)
        self.backlog.extend(self.applied.last)


class History:
    """An encrypted WAL of several shards, with replaced and copied entries, and with rotated keys."""

    def __init__(self, rng, shards=4, frames=80, segment_bytes=1500, cache_bytes=1 << 20):
        self.wal, self.store, keys = WriteAheadLog(), MemorySegmentStore({}, {}), {1: bytes(32)}
        self.wal.cipher = Cipher(keys, bytes(64), bytes(NONCE_PREFIX_BYTES))
        self.wal.keep_segments_in(self.store)
        self.wal.kept.limits = KeepLimits(0, NEVER, NEVER, NEVER)
        self.shards = [Shard(self.wal, number) for number in range(shards)]
        self.cache = segment_cache.SegmentCache(self.wal, cache_bytes)
        self.read_bytes, self._read, self.store.read = 0, self.store.read, self.read
        self.rng, self.segment_bytes = rng, segment_bytes
        for _ in range(frames):
            if rng.random() < 0.2:
                keys[len(keys) + 1] = rng.randbytes(32)
                self.wal.cipher.set_keys(keys)
            self.write_frame()

    def read(self, *where):
        data = self._read(*where)
        self.read_bytes += len(data)
        return data

    def write_frame(self):
        rng = self.rng
        for shard in rng.sample(self.shards, len(self.shards) * 3 // 4):
            if rng.random() < 0.3:
                shard.change_leader(rng)
            for _ in range(rng.randint(1, 3)):
                shard.append(Entry(shard.term, 0, rng.randbytes(20)))
            if rng.random() < 0.3:
                shard.apply(rng.randrange(20))
                shard.log.compact(rng.randint(shard.log.base, shard.applied.last))
        copied_bytes = rng.choice((0, 0, NEVER))
        copies = [(each.number, one) for each in self.shards for one in entry_records(each.log, copied_bytes)]
        write = self.wal.write(self.segment_bytes, lambda: copies, lambda at: self.shards[at].log.base)
        self.store.live.setdefault(write.segment, bytearray()).extend(write.data)
        self.wal.on_written(write.sequence)
        assert all(map(self.wal.kept.offer, write.removes))

    def read_page(self, shard, after):
        """Return how many entries a scan finds, and check them."""
        run, cache = shard.backlog.run_after(after), self.cache
        scan = segment_scan.SegmentScan(cache, shard.number, shard.backlog, run, after, 300)
        while not (scan.page.entries or scan.error):
            scan.step()
            assert cache.weight_bytes <= cache.max_bytes or len(cache._stretches) == 1
            assert sum(each.size for each in cache._outlines.values()) <= segment_cache.MAX_OUTLINED_GROUPS
        if found := scan.page.entries:
            scan.leave_bookmarks()
            assert found == shard.applied.after(after)[: len(found)]
            assert scan.page.base_term == shard.applied.term(after)
        return len(found)


@pytest.mark.parametrize("seed", range(20))
def test_scans_find_exactly_the_applied_entries_and_no_others_after_a_loss(monkeypatch, seed):
    rng = random.Random(seed)
    cache_bytes = rng.choice((4, 20_000, 100_000, 1 << 20))
    monkeypatch.setattr(segment_cache, "MAX_OUTLINED_GROUPS", rng.choice((1, 40, 10_000)))
    history = History(rng, cache_bytes=cache_bytes)
    assert any(shard.reversals for shard in history.shards)
    reads = [(shard, after) for shard in history.shards for after in range(shard.applied.last)]
    rng.shuffle(reads)
    for shard, after in reads:
        assert history.read_page(shard, after)
        if rng.random() < 0.1:  # A cached stretch may end where the WAL did.
            history.write_frame()
            assert not shard.applied.last or history.read_page(shard, shard.applied.last - 1)
    for name in sorted(history.store.kept)[::2]:
        data, _ = history.store.kept[name]
        del data[rng.choice((0, rng.randrange(len(data)))) :]
    for shard, after in reads[:50]:
        history.read_page(shard, after)
    history.cache = segment_cache.SegmentCache(history.wal, cache_bytes)
    assert not all(history.read_page(shard, after) for shard, after in reads)


@pytest.mark.parametrize("slow_shards", [0, 1])
def test_shards_share_one_pass_and_a_slow_one_takes_its_own(slow_shards):
    history = History(random.Random(0), shards=16, frames=400, segment_bytes=50_000, cache_bytes=400_000)
    files = [*history.store.live.values(), *(data for data, _ in history.store.kept.values())]
    for shards in history.shards[slow_shards:], history.shards[:slow_shards]:
        done = dict.fromkeys(shards, 0)
        while behind := [shard for shard in shards if done[shard] < shard.applied.last]:
            shard = min(behind, key=lambda each: start_of(each, done[each]))
            count = history.read_page(shard, done[shard])
            assert count
            done[shard] += count
    assert 0.8 < history.read_bytes / sum(map(len, files)) / (1 + slow_shards) < 1.3


def start_of(shard, after):
    return segment_scan.scan_start(shard.backlog, shard.backlog.run_after(after), after)


@pytest.mark.parametrize(("later_index", "later_term"), [(0, 0), (0, 1), (1, 0)])
def test_summary_counts_only_if_its_last_entry_is_in_the_log(later_index, later_term):
    history = History(random.Random(1)).shards[0]
    log = Log(history.applied.last + later_index, history.applied.last_term + later_term)
    backlog = history.new_backlog(log)
    backlog.recover(history.backlog.take_summary(), log.base)
    assert backlog.oldest == (log.base if later_index or later_term else 0)
