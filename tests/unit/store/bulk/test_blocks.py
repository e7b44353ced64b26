"""A block of records has the effect of copying its keys one by one, and a malformed block has none."""

import random

import msgspec
import pytest
from tests.support.state_machines import SMALL, START_MS, Log, Replica, words
from tests.support.type_commands import GRAMMAR, fill_template, templates
from xxhash import xxh3_64_digest

from comity.backup.archive import ephemeral_cipher
from comity.store.bulk.blocks import LOAD, MALFORMED, is_portable, load_command
from comity.store.commands.migration import copy_commands
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.layout import cell_keys
from comity.store.engines.memory import MemoryEngine
from comity.store.engines.reader import Hold
from comity.store.engines.rocksdb import RocksEngine
from comity.store.engines.staged import StagedEngine
from comity.store.errors import EngineError
from comity.store.limits import StoreLimits
from comity.store.machine.migration_cursor import MigrationCursor
from comity.store.state.txn_table import PreparedTxn
from comity.store.state.view import KeysView
from comity.store.values.records import encode_cell

OK = b"+OK\r\n"


def generated_cells(chooser):
    """Yield lists of the portable values that generated commands leave behind."""
    source = Replica(Log())
    for kind in GRAMMAR:
        source.run([b"FLUSHALL"], [b"SET", b"text", b"x" * chooser.choice([0, 9, 9, 9, 300_000])])
        for _ in range(6):
            source.run(*[fill_template(chooser, chooser.choice(templates(kind))) for _ in range(6)])
            cells = [cell for _, cell in source.machine.context.walk() if is_portable(encode_cell(cell))]
            times = [0] * 6 + [START_MS + 50, START_MS + 10**6]
            if cells:
                yield [(cell[0], cell[1], chooser.choice(times)) for cell in cells]


def state(replica):
    context = replica.machine.context
    keys = [(place, encode_cell(cell)) for place, cell in context.walk()]
    order = context.ordered_index and context.ordered_index.record()
    return keys, order, context.keys, context.weight, context.expiry.entries(), context.ready_keys


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(12))
def test_a_block_equals_the_commands_for_its_keys(seed):
    chooser = random.Random(seed)
    limits = [StoreLimits(), StoreLimits(cache_bytes=4000), SMALL][seed % 3]
    loaded, copied = both = [Replica(Log(), limits=limits, ordered=seed == 0) for _ in range(2)]
    for cells in generated_cells(chooser):
        keys = [b"%d" % chooser.randrange(200) for _ in cells]
        assert loaded.run(load_command(keys, list(map(encode_cell, cells)))) == [OK]
        copied.run(*[args for copy in zip(keys, cells, strict=True) for args in copy_commands(*copy)])
        if limits is SMALL:  # Rows are numbered in another order if a value has already expired.
            assert loaded.run(*[[b"DUMP", key] for key in keys]) == copied.run(*[[b"DUMP", k] for k in keys])
        else:
            assert state(loaded) == state(copied)
        if seed % 3 == 0:  # Nothing is staged, which would take less memory.
            assert loaded.machine.context.dirty_bytes == copied.machine.context.dirty_bytes
        draw = chooser.randrange(200)
        for each in both:
            each.log.now_ms += 2
            each.machine.blocked_keys.add(b"%d" % draw)
            each.run([b"DEL", b"%d" % draw])
            if draw < 80:
                each.flush()
            if draw < 6:
                each.sync()
                each.crash()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_staged_records_equal_written_ones_at_every_step_of_a_flush(seed, tmp_path):
    chooser, limits = random.Random(seed), StoreLimits(cache_bytes=[3000, 30_000][seed % 2])
    disk = MemoryEngine() if seed else RocksEngine(str(tmp_path))
    loaded = Replica(Log(), EncryptedEngine(disk, ephemeral_cipher()) if seed > 5 else disk, limits)
    copied, job, staged = Replica(Log(), limits=limits), None, 0
    names, context = sorted((b"%d" % n for n in range(420)), key=xxh3_64_digest), loaded.machine.context
    for at in range(8, 400, 4):
        keys = names[at : at + 4] if chooser.random() < 0.8 else chooser.choices(names[at - 8 : at + 4], k=2)
        cells = [(b"%d" % at, 1, chooser.choice([0, 0, 0, START_MS + 70, START_MS + 999])) for _ in keys]
        hold = Hold(context.rows.reader)
        fetched = hold.expect(cell_keys(context.family, keys))
        hold.fill(fetched, context.engine.get_many(fetched))
        assert loaded.run(load_command(keys, list(map(encode_cell, cells)))) == [OK]
        copied.run(*[args for copy in zip(keys, cells, strict=True) for args in copy_commands(*copy)])
        staged += isinstance(context.engine, StagedEngine)
        view, seen = KeysView(context, None), list(context.walk())
        for text in chooser.choices(["GET %s", "DEL %s", "APPEND %s x", "GETEX %s PX 3", "MGET %s 1"], k=3):
            key = chooser.choice(names[at - 4 : at + 6]).decode()
            command = words("FLUSHALL" if chooser.random() < 0.01 else text % key)
            assert loaded.run(command) == copied.run(command)
        hold.release()
        if job is None:
            job = loaded.machine.begin_flush()
            assert context.dirty_bytes == 0
        elif seed and at % 5 == 0:
            disk.full = True
            for step in (disk.sync, job.run):
                with pytest.raises(EngineError):
                    step()
            disk.full = False
            loaded.engine.recover()
        elif not job.written or chooser.random() < 0.3:
            job.run()
        else:
            job = loaded.machine.end_flush(job)
        assert state(loaded) == state(copied)
        assert [(place[7:], record) for place, record in context.walk_records(bytes(8))] == state(copied)[0]
        assert list(view.walk()) == seen
        view.close()
        loaded.log.now_ms = copied.log.now_ms = loaded.log.now_ms + 1
    reopened = Replica(loaded.log, loaded.engine, limits)
    reopened.catch_up()
    assert state(reopened) == state(copied)
    assert staged > 20
    loaded.engine.close()


def test_a_migration_sees_the_blocks_that_its_source_loads():
    source = Replica(Log(), limits=SMALL)
    source.run(words("SET a 1"))
    cursor = MigrationCursor(source.machine.context, b"")
    source.run(load_command([b"b"], [encode_cell((b"x", 1, 0))]))
    assert cursor.collect_changes() == 1


def test_only_values_that_are_whole_in_their_record_are_portable():
    source = Replica(Log(), limits=SMALL)
    whole = "SET a 1 EX 9|HSET b f 1|RPUSH c 1|SADD d x|ZADD e 1 x|EXPIRE e 9"
    others = "RPUSH f 1 2 3 4 5 6|XADD g * f 1|HSET h f 1|HEXPIRE h 9 FIELDS 1 f"
    source.run(*map(words, f"{whole}|{others}".split("|")))
    found = [place[8:] for place, cell in source.machine.context.walk() if is_portable(encode_cell(cell))]
    assert sorted(found) == words("a b c d e")


def test_a_block_with_a_locked_key_stores_nothing():
    target = Replica(Log())
    target.machine.context.txns.prepare((1, 1, 1), PreparedTxn([7], [b"b"], [], [], 0, 0))
    (reply,) = target.run(load_command([b"a", b"b"], [encode_cell((b"x", 1, 0))] * 2))
    assert (reply[:9], target.machine.context.keys) == (b"-TRYAGAIN", 0)


@pytest.mark.slow
def test_a_damaged_block_is_rejected_whole_or_can_be_stored():
    chooser, target, rejected = random.Random(1), Replica(Log(), limits=SMALL), 0
    for cells in generated_cells(chooser):
        for _ in range(10):
            _, block, *keys = load_command([b"%d" % n for n in range(len(cells))], [*map(encode_cell, cells)])
            at, before = chooser.randrange(len(block)), state(target)
            (reply,) = target.run([LOAD, block[:at] + chooser.randbytes(1) + block[at + 1 :], *keys])
            if reply != OK:
                rejected += 1
                assert (reply, state(target)) == (b"-%b\r\n" % MALFORMED, before)
                assert not target.machine.context.rows.dirty
            target.flush()
    assert rejected > 20


@pytest.mark.parametrize(
    "fields",
    [
        (5, 1, [([b""], [1], [3])], None, 0),
        (0, 0, [([], [], None)], None, 0),
        (0, 0, [([b"b", b"a"], [b"1", b"2"], None)], None, 0),
        (0, 0, [([b"a", b"b"], [b"1"], None)], None, 0),
        (0, 0, [([b"a"], [b"1"], None)], 5, 0),
    ],
    ids=["rows", "empty", "unsorted", "uneven", "field-ttl"],
)
def test_an_impossible_hash_is_rejected(fields):
    record = b"\2" + bytes(8) + msgspec.msgpack.encode(fields)
    assert Replica(Log()).run(load_command([b"k"], [record])) == [b"-%b\r\n" % MALFORMED]
