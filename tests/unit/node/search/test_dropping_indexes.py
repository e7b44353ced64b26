"""FT.DROPINDEX DD, and the flushes that drop indexes."""

from unittest.mock import Mock

import pytest
from tests.support.backed_up_events import backed_up, before
from tests.support.feed_consumer import Consumer, finish_migrations, run_until
from tests.support.memory_client import OK, Client
from tests.support.searching import CREATE, UNKNOWN, cluster_with_index, found, keys, write_documents

from comity.backup.bootstrap import restored_catalogue
from comity.backup.image import apply_commands
from comity.backup.restore_online import covering_indexes
from comity.keyspaces import indexes
from comity.keyspaces.catalogue import KeyspaceError
from comity.node.dispatch.flushes.destructive import DestructiveRecorder
from comity.store.search import deletion

WITHOUT_INDEXES = indexes.without_indexes


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(deletion, "STEP_DOCUMENTS", 2)


@pytest.mark.slow
def test_dd_deletes_exactly_the_documents_and_is_a_destructive_event():
    cluster, client = cluster_with_index("CONFIG SET comity-changes yes", nodes=1, documents=7)
    client.pipeline("SET o:string 1", "HSET o:invalid n text", "HSET other n 1")
    consumer = Consumer(cluster, "default")
    assert client("FT.DROPINDEX i dd") == OK
    assert (sorted(client("KEYS *")), found(client)) == ([b"o:invalid", b"o:string", b"other"], UNKNOWN)
    assert [event[b"key"].decode() for event in consumer.drain()] == keys(range(7))
    assert [(event.command, event.is_done) for event in cluster.events()] == [("FT.DROPINDEX DD", True)]


def test_dd_spares_a_key_that_stops_being_a_document_in_the_same_log_entry():
    cluster, _ = cluster_with_index(nodes=1, documents=2)
    host = cluster.hosts[1]
    number = indexes.find(host.metadata_group.catalogue, 0, b"i").number
    commands = [[b"SET", b"o:0", b"v"], deletion.delete_command(number, b"", (), host.metadata_group.version)]
    apply_commands(host.default.machine, commands)
    assert [host.default.has_key(key) for key in (b"o:0", b"o:1")] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["KEYSPACE ALTER o SHARDS 2", "PING"])
def test_dd_ends_during_writes_and_a_migration(change):
    cluster, client = cluster_with_index("KEYSPACE CREATE o SHARDS 3 REPLICAS 1", documents=200)
    writer = Client(cluster, 2)
    Client(cluster).send(change)
    client.send("FT.DROPINDEX i DD")
    for number in range(500):
        writer.pipeline("MULTI", *[f"HSET o:{key}x{number} n 1" for key in range(3)], "EXEC")
        if replies := client.receive(within_ms=2):
            break
    finish_migrations(cluster)
    assert (replies, client(["EXISTS", *keys(range(200))])) == ([OK], 0)


@pytest.mark.slow
def test_interrupted_dd_is_indeterminate_and_keeps_the_index_for_a_retry():
    cluster, client = cluster_with_index(nodes=1, documents=200)
    other = Client(cluster)
    client.send("FT.DROPINDEX i DD")
    while other("EXISTS o:0"):
        pass
    assert other("COMITY.WRITES BLOCK") == OK
    assert client.receive()[0].startswith("INDETERMINATE some documents may have been deleted")
    assert 0 < len(found(client)) == client("DBSIZE") < 200
    assert client("COMITY.WRITES LIFT") == client("FT.DROPINDEX i DD") == OK
    assert client("DBSIZE") == 0


@pytest.mark.slow
def test_dd_that_a_swap_interrupts_warns_against_a_repeat():
    cluster, client = cluster_with_index(nodes=1, documents=400)
    other, watcher = Client(cluster, database=1), Client(cluster)
    assert other.pipeline(CREATE, "HSET o:other n 1") == [OK, 1]
    client.send("FT.DROPINDEX i DD")
    while watcher("EXISTS o:0"):
        pass
    assert other("SWAPDB 0 1") == OK
    assert "do not repeat" in client.receive()[0]
    assert found(client) == ["o:other"]


FLUSHES = {
    "flushdb": ["FLUSHDB"],
    "flushall": ["FLUSHALL ASYNC"],
    "once": ["CLIENT ONCE c 1 FLUSHDB"],
    "multi": ["MULTI", "FLUSHDB", "EXEC"],
    "script": [["EVAL", "return redis.call('FLUSHDB')", 0]],
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("flush", FLUSHES)
def test_flush_drops_the_indexes_before_the_next_command(flush):
    cluster, client = cluster_with_index(documents=2)
    assert client.pipeline(*FLUSHES[flush], "FT._LIST", CREATE)[-2:] == [[], OK]
    other = Client(cluster, 2)
    assert found(other) == []
    client.pipeline(*FLUSHES[flush.replace("once", "flushdb")])
    assert found(other) == UNKNOWN


@pytest.mark.slow
def test_flush_is_indeterminate_until_its_indexes_are_dropped(monkeypatch):
    cluster, client = cluster_with_index(nodes=1, documents=1)
    with monkeypatch.context() as patch:
        patch.setattr(indexes, "without_indexes", Mock(side_effect=KeyspaceError("a failure")))
        flushed, pong = client.pipeline("FLUSHDB", "PING")
        assert (flushed.split(",")[0], pong) == ("INDETERMINATE the keys were deleted", b"PONG")
        assert client("FT._LIST") == [b"i"]
        indexes.without_indexes.side_effect = WITHOUT_INDEXES
    run_until(cluster, lambda: client("FT._LIST") == [])


@pytest.mark.parametrize(
    ("name", "shards"), [("FLUSHDB", 1), pytest.param("FLUSHALL", 2, marks=pytest.mark.slow)]
)
def test_retried_flush_spares_the_indexes_that_were_created_since(name, shards):
    cluster, client = cluster_with_index(*["KEYSPACE ALTER default SHARDS 2"] * (shards > 1), documents=2)
    finish_migrations(cluster)
    flush = f"CLIENT ONCE c 1 {name}"
    assert client.pipeline(flush, "DBSIZE", CREATE, "HSET o:5 n 5") == [OK, 0, OK, 1]
    assert Client(cluster, 2)(flush) == OK
    assert found(client) == ["o:5"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "flush",
    [
        ["CLIENT ONCE c 1 FLUSHDB"],
        ["CLIENT ONCE c 1 FLUSHALL"],
        ["MULTI", "SELECT 1", "SET k 1", "SELECT 0", "FLUSHDB", "CLIENT ONCE c 1 EXEC"],
    ],
)
def test_retried_flush_drops_the_indexes_that_its_first_attempt_left(flush, monkeypatch):
    cluster, client = cluster_with_index(documents=2)
    with monkeypatch.context() as patch:  # As if the node had crashed at this point.
        patch.setattr(DestructiveRecorder, "drop_indexes", Mock())
        replies = client.pipeline(*flush)
    assert client.pipeline("FT.CREATE new SCHEMA n NUMERIC", "FT._LIST") == [OK, [b"i", b"new"]]
    assert Client(cluster, 2).pipeline(*flush, "FT._LIST") == [*replies, [b"new"]]


@pytest.mark.slow
def test_retried_flush_spares_the_indexes_of_another_database():
    cluster, client = cluster_with_index(nodes=1, documents=1)
    other, flush = Client(cluster, database=1), "CLIENT ONCE c 1 FLUSHDB"
    assert other.pipeline(flush, "SWAPDB 0 1", flush) == [OK] * 3
    assert found(other) == ["o:0"]
    assert client.pipeline(CREATE, "CLIENT ONCE c 2 FLUSHDB", "FT._LIST") == [OK, OK, []]


def test_retried_flushall_spares_a_database_that_was_created_since():
    cluster, client = cluster_with_index(nodes=1)
    newer, flush = Client(cluster, database=6), "CLIENT ONCE c 1 FLUSHALL"
    assert client(flush) == OK
    assert newer.pipeline(CREATE, "HSET o:5 n 5", flush) == [OK, 1, OK]
    assert found(newer) == ["o:5"]
    assert newer.pipeline("CLIENT ONCE c 2 FLUSHALL", "DBSIZE", "FT._LIST") == [OK, 0, []]


def test_flush_that_does_not_run_keeps_the_indexes():
    cluster, client = cluster_with_index(nodes=1, documents=1)
    assert client.pipeline("WATCH k", "SET k 1", "MULTI", "FLUSHDB", "EXEC")[-1] is None
    assert client("FLUSHDB NOW") == "ERR syntax error"
    assert Client(cluster, database=1).pipeline("SET k 1", "FLUSHDB") == [OK, OK]
    assert found(client) == ["o:0"]


@pytest.mark.slow
def test_flush_keeps_the_indexes_of_the_keyspaces_that_it_spares():
    _, client = cluster_with_index("KEYSPACE CREATE o", nodes=1, documents=1)
    assert client("FT.CREATE all SCHEMA n NUMERIC") == client("FT.CREATE x PREFIX 1 x SCHEMA n NUMERIC") == OK
    assert client("CONFIG SET o:comity-spared-from all") == OK
    assert client.pipeline("FLUSHALL", "FT._LIST") == [OK, [b"i", b"all"]]
    assert client.pipeline("CONFIG SET o:comity-spared-from none", "FLUSHALL", "FT._LIST") == [OK, OK, []]


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("command", ["FLUSHDB", "FT.DROPINDEX i DD"])
@pytest.mark.parametrize("setup", [[], ["KEYSPACE ALTER default SHARDS 2"]])
def test_backup_has_the_documents_and_the_index_from_just_before_the_command(command, setup):
    backup, client = backed_up(*setup, CREATE, "FT.ALIASADD a i")
    write_documents(client, range(5))
    assert client(command) == OK
    write_documents(client, [9])
    image, _, incomplete_groups, _ = before(backup)
    assert (sorted(key.decode() for _, key, _ in image.cells("default")), incomplete_groups) == (
        keys(range(5)),
        set(),
    )
    assert [each.name for each in covering_indexes(image, "default")] == [b"i"]
    assert indexes.resolve(restored_catalogue(image, 1, 1 << 40), 0, b"a") is not None
