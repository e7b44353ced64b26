"""Keys whose indexing is deferred survive snapshots, scrubs, backups and restores, and are indexed later."""

import pytest
from msgspec.structs import replace
from tests.support.state_machines import Log, Replica

from comity.backup.image import NO_ORIGIN, apply_commands
from comity.backup.shard_copy import copy_shard
from comity.formats.versions import SUPPORTED
from comity.store.engines.memory import MemoryEngine
from comity.store.machine import deferred_indexing, indexer
from comity.store.machine.state_machine import StateMachine
from comity.store.machine.stored_digest import StoredDigest
from comity.store.persistence.meta import EMPTY
from comity.store.search.activation import configure_command
from comity.store.state.index_definition import Definition, Field

KEYS = [b"doc:%d" % number for number in range(4)]


@pytest.fixture
def source(monkeypatch):
    """A flushed replica with two indexes, of which only the first has one of the keys."""
    monkeypatch.setattr(indexer, "INLINE_VISITS", 0)
    monkeypatch.setattr(deferred_indexing, "DEFERRED_STEP_VISITS", 1)
    replica, fields = Replica(Log()), (Field(b"t", b"t", "TEXT"),)
    replica.run(configure_command(1, [Definition(n, b"i%d" % n, "HASH", (b"doc:",), fields) for n in (1, 2)]))
    replica.run(*[[b"HSET", key, b"t", b"common " + key] for key in KEYS])
    replica.log.propose()
    replica.catch_up()
    replica.flush()
    assert documents(replica.machine) == [KEYS[:1], []]
    return replica


def documents(machine):
    return [
        [key for key in KEYS if key in index.documents] for index in machine.context.search_indexes.values()
    ]


def scrubbed(replica):
    replica.flush()
    digest = StoredDigest(replica.engine, 7)
    for _ in digest.slices():
        pass
    digest.close()
    return digest.digest


def test_a_snapshot_and_a_restart_agree_with_their_source_after_every_step(source):
    installed, restarted = Replica(source.log), Replica(source.log)
    installed.copy_from(source, 200)
    for _ in range(2 * len(KEYS)):
        replicas = source, installed, restarted
        for replica in replicas:
            replica.catch_up()
        assert len(set(map(scrubbed, replicas))) == len({each.machine.digest() for each in replicas}) == 1
        restarted.sync()
        restarted.crash()
        source.log.propose()
    assert documents(installed.machine) == documents(restarted.machine) == [KEYS, KEYS]


@pytest.mark.parametrize("left_out", [None, KEYS[0], KEYS[-1]])
def test_a_restored_shard_indexes_the_deferred_keys_that_it_keeps(source, left_out):
    engine, initial = MemoryEngine(), replace(EMPTY, version=SUPPORTED.newest, term=1)
    copy_shard(
        source.machine,
        engine,
        9,
        initial,
        is_foreign=lambda key: key == left_out,
        now_ms=0,
        on_copied=lambda _: None,
    )
    copy = StateMachine(9, engine, answers_for=NO_ORIGIN)
    assert copy.is_indexing
    for _ in range(2 * len(KEYS)):
        apply_commands(copy, [])
    assert not copy.is_indexing
    assert documents(copy) == [[key for key in KEYS if key != left_out]] * 2
