"""Snapshots, migrations, the scrub and expiry on a real RocksDB in which deleted records lie side by side."""

import pytest
from tests.support.state_machines import Log, Replica
from xxhash import xxh3_64_digest

from comity.formats.snapshots import decode_chunk
from comity.store.engines import layout
from comity.store.engines.rocksdb import RocksEngine
from comity.store.engines.steps import scan_in_steps
from comity.store.machine.migration_cursor import MigrationCursor
from comity.store.machine.stored_digest import StoredDigest

pytestmark = pytest.mark.slow

KEYS = sorted((b"key%d" % number for number in range(6000)), key=xxh3_64_digest)
KEPT = KEYS[:5] + KEYS[3000:3005] + KEYS[-5:]
DELETED = [key for key in KEYS if key not in KEPT]


@pytest.fixture
def replica(tmp_path, monkeypatch):
    monkeypatch.setattr("comity.store.engines.view_cursor.MAX_SKIPPED_RECORDS", 64)
    engine = RocksEngine(str(tmp_path))
    yield Replica(Log(), engine)
    engine.close()


def delete_most(replica):
    replica.run(*([b"SET", key, b"v"] for key in KEYS))
    replica.flush()
    replica.sync()
    replica.run([b"DEL", *DELETED])


def digest_and_slices(engine):
    stored = StoredDigest(engine, 7)
    slices = len(list(stored.slices()))
    stored.close()
    return stored.digest, slices


def test_snapshot_has_empty_chunks_and_the_scrub_pauses_but_both_see_every_key(replica):
    delete_most(replica)
    replica.flush()
    chunk = replica.machine.snapshot_chunk(b"", 0, 1 << 20)
    second = replica.machine.snapshot_chunk(chunk.next_cursor, chunk.index, 1 << 20)
    assert chunk.next_cursor < second.next_cursor
    assert decode_chunk(second.data) == ([], None)
    copy = Replica(replica.log)
    copy.copy_from(replica)
    assert copy.machine.digest() == replica.machine.digest()
    digest, slices = digest_and_slices(replica.engine)
    assert digest_and_slices(copy.engine) == (digest, 0)
    assert slices > 20


@pytest.mark.parametrize("is_flushed", [True, False])
def test_migration_stops_among_deleted_keys_and_finds_each_key_once(replica, is_flushed):
    delete_most(replica)
    if is_flushed:
        replica.flush()
    cursor, steps = MigrationCursor(replica.machine.context, b""), []
    while not cursor.scan_complete:
        steps.append([key for key, _ in cursor.next(1000)])
    assert [key for step in steps for key in step] == KEPT
    assert not any({KEPT[0], KEPT[5]} <= set(step) or {KEPT[5], KEPT[-1]} <= set(step) for step in steps)


@pytest.mark.parametrize("family", [layout.FAMILY_EXPIRY, layout.FAMILY_FIELDS])
def test_reclaimed_entries_are_not_crossed_after_a_restart(replica, family):
    for ttl_ms, key in [*enumerate(KEYS, 1000), (100_000, b"last")]:
        if family == layout.FAMILY_EXPIRY:
            replica.log.commands([b"SET", key, b"v", b"PX", b"%d" % ttl_ms])
        else:
            replica.log.commands([b"HSETEX", key, b"PX", b"%d" % ttl_ms, b"FIELDS", b"1", b"f", b"v"])
    replica.catch_up()
    replica.flush()
    replica.sync()
    due_ms = replica.log.now_ms + 100_000
    replica.log.now_ms += 50_000
    while replica.machine.context.keys > 1:
        replica.run([b"PING"])
    replica.flush()
    start = layout.family_prefix(replica.machine.context.prefix, family)
    assert [value for _, value in scan_in_steps(replica.engine, start, layout.prefix_end(start))] == [b""]
    assert Replica(replica.log, replica.engine).machine.next_expiry_ms() == due_ms


def test_entries_of_deleted_keys_are_passed_in_steps_as_their_time_comes(replica):
    replica.run(*([b"SET", key, b"v", b"PX", b"%d" % ttl_ms] for ttl_ms, key in enumerate(KEYS, 1000)))
    replica.flush()
    replica.sync()
    replica.run([b"DEL", *KEYS[1:-1]])
    replica.flush()
    replica, wakes = Replica(replica.log, replica.engine), []
    last_ms = replica.log.now_ms + 999 + len(KEYS)
    while (due_ms := replica.machine.next_expiry_ms()) is not None:
        assert replica.machine.next_expiry_ms() == due_ms > replica.log.now_ms
        replica.log.now_ms = due_ms
        replica.run([b"PING"])
        wakes.append(due_ms)
        assert replica.machine.context.keys == (due_ms < last_ms)
    assert 3 < len(wakes) < 50
    assert wakes[-1] == last_ms
