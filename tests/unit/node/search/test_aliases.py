"""Aliases, and FT.ALTER."""

import pytest
from tests.support.memory_client import OK, Client
from tests.support.searching import CREATE, cluster_with_index, found, keys, write_documents

from comity.keyspaces import database_swaps
from comity.store.machine import indexer

OTHER = "FT.CREATE j PREFIX 1 p: SCHEMA n NUMERIC"


def test_alias_is_moved_at_every_node_once_acknowledged():
    cluster, client = cluster_with_index(OTHER, documents=1)
    write_documents(client, [1], "p:")
    reader = Client(cluster, 2)
    for command, expected in [
        ("FT.ALIASADD a i", ["o:0"]),
        ("FT.ALIASUPDATE a j", ["p:1"]),
        ("FT.ALIASUPDATE a j", ["p:1"]),
        ("FT.ALIASDEL a", "No such index a"),
        ("FT.ALIASUPDATE a i", ["o:0"]),
        ("FT.CREATE a PREFIX 1 q: SCHEMA n NUMERIC", []),
        ("FT.DROPINDEX a", ["o:0"]),
        ("FT.DROPINDEX a DD", "No such index a"),
        (CREATE, "No such index a"),
    ]:
        assert (client(command), found(reader, index="a")) == (OK, expected), command
    assert client("KEYS *") == [b"p:1"]


def test_errors_are_those_of_redis():
    _, client = cluster_with_index(OTHER, "FT.ALIASADD a j", nodes=1)
    for command, error in {
        "FT.ALIASADD a i": "Alias already exists",
        "FT.ALIASADD b a": "Unknown index name (or name is an alias itself)",
        "FT.ALIASUPDATE a x": "Unknown index name (or name is an alias itself)",
        "FT.ALIASUPDATE j i": "Alias does not belong to provided spec",
        "FT.ALIASDEL x": "Alias does not exist",
        "FT.ALTER x SCHEMA ADD q TAG": "Unknown index name",
        "FT.ALTER i SCHEMA DEL q TAG": "Unknown action passed to ALTER SCHEMA",
        "FT.ALTER i ADD q TAG": "ALTER must be followed by SCHEMA",
    }.items():
        assert client(command) == error
    assert "Duplicate field in schema - t" in client("FT.ALTER i SCHEMA ADD q TAG t TAG")
    assert client("FT.ALTER i SCHEMA ADD SORTABLE q TAG") != OK
    assert client("FT.ALTER i SCHEMA ADD q TAG") == OK


def test_aliases_of_an_altered_index_follow_swapdb_and_end_with_a_flush():
    cluster, client = cluster_with_index(nodes=1, documents=1)
    other = Client(cluster, database=1)
    assert client.pipeline("FT.ALIASADD a i", "FT.ALTER a SCHEMA ADD q TAG", "SWAPDB 0 1") == [OK] * 3
    assert (found(client, index="a"), found(other, index="a")) == ("No such index a", ["o:0"])
    assert other.pipeline("FLUSHDB", CREATE, "FT.ALIASDEL a") == [OK, OK, "Alias does not exist"]


def test_user_needs_access_to_both_indexes_of_an_alias():
    _, client = cluster_with_index(OTHER, "FT.ALIASADD a j", "ACL SETUSER u on >p +@all ~o:*", nodes=1)
    denied = [
        "FT.SEARCH a *",
        "FT.ALIASUPDATE a i",
        "FT.ALIASDEL a",
        "FT.ALIASADD b j",
        "FT.CREATE a PREFIX 1 o: SCHEMA q TAG",
        "FT.ALTER a SCHEMA ADD q TAG",
    ]
    assert OK not in [client(f"ACL DRYRUN u {command}") for command in denied]
    assert client("AUTH u p") == client("FT.ALIASADD c i") == OK
    assert {client(command).split()[0] for command in denied} == {"NOPERM"}


@pytest.mark.slow
def test_concurrent_alterations_all_apply_and_no_search_is_partial(monkeypatch):
    monkeypatch.setattr(indexer, "STEP_VISITS", 50)
    create = "FT.CREATE i PREFIX 1 o: SCHEMA n NUMERIC"
    cluster, client = cluster_with_index("KEYSPACE CREATE o SHARDS 2", documents=40, create=create)
    writers = {name: Client(cluster, node) for name, node in (("a", 2), ("b", 3))}
    for name, writer in writers.items():
        writer.send(f"FT.ALTER i SCHEMA ADD t AS {name} TAG")
    for _ in range(5):
        assert found(client) == keys(range(40))
    assert [writer.receive()[0] for writer in writers.values()] == [OK, OK]
    assert found(client, "@a:{t1} @b:{t1}") == keys(range(1, 40, 2))


@pytest.mark.parametrize("command", ["FLUSHDB", "FT.DROPINDEX i DD"])
def test_index_does_not_escape_its_removal_by_being_altered(command):
    cluster, client = cluster_with_index(documents=3)
    other = Client(cluster, 2)
    assert found(client) == found(other)
    other.send("FT.ALTER i SCHEMA ADD a TAG")
    client.send(command)
    assert client.receive() == [OK]
    other.receive()
    assert client.pipeline("FT._LIST", "DBSIZE") == [[], 0]


def test_changes_wait_in_order_while_their_database_is_swapped(monkeypatch):
    cluster, client = cluster_with_index(nodes=1)
    monkeypatch.setattr(database_swaps, "held_databases", lambda _: {0} if cluster.now_ns < end_ns else set())
    end_ns = cluster.now_ns + 1
    replies = client.pipeline("FT.ALIASADD a i", "FT.ALTER a SCHEMA ADD q TAG", "FT.SEARCH a @q:{x}")
    assert (replies, cluster.now_ns >= end_ns) == ([OK, OK, [0]], True)
