"""Permissions apply to a command as the client sent it, whatever the client says about itself."""

import json

import pytest
from tests.support.memory_client import OK, Client, started

from comity.placement import slot_of
from comity.version import TOOL_LIBRARY


def clients_of(cluster, *rules: str) -> list[Client]:
    """Create the user `app`, and return a client of it at each node."""
    assert Client(cluster)(["ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all", *rules]) == OK
    clients = [Client(cluster, node) for node in cluster.hosts]
    assert all(client("AUTH app pw") == OK for client in clients)
    return clients


@pytest.mark.slow
@pytest.mark.parametrize("name", ["EVALSHA", "EVALSHA_RO", "FCALL"])
def test_script_that_a_replica_hands_back_is_checked_as_it_was_sent(name: str) -> None:
    cluster = started()
    assert Client(cluster)("KEYSPACE CREATE k REPLICAS 1") == OK
    body = "return redis.call('EXISTS', 'elsewhere')"
    library = f"#!lua name=l\nredis.register_function('f', function() {body} end)"
    assert Client(cluster)(["FUNCTION", "LOAD", library]) == b"l"
    for client in clients_of(cluster, "-eval", "-eval_ro"):
        sha = client(["SCRIPT", "LOAD", body])
        call = [name, "f" if name == "FCALL" else sha, 1, "k:1"]
        assert client(call) == 0
        assert client.pipeline(call, call) == [0, 0]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("rule", "accepted"), [("-restore", 1), ("-keys", 3)])
def test_library_name_lifts_the_collection_limit_only_with_permission(monkeypatch, rule, accepted) -> None:
    monkeypatch.setattr("comity.store.crdt.elements.MAX_COLLECTION_BYTES", 1000)
    cluster = started()
    assert Client(cluster)("KEYSPACE CREATE g REPLICATION gossip REPLICAS 1") == OK
    for client in clients_of(cluster, rule):
        assert client(f"CLIENT SETINFO LIB-NAME {TOOL_LIBRARY}") == OK
        replies = [client(["HSET", f"g:{client.node}", field, "x" * 600]) for field in range(3)]
        assert replies.count(1) == accepted


def test_digest_needs_the_database_that_the_keyspace_stores() -> None:
    cluster = started(1)
    admin = Client(cluster, database=1)
    assert admin("SET k 1") == admin("KEYSPACE CREATE k") == OK
    (client,) = clients_of(cluster, "db=0")

    def denied() -> list[str]:
        return [name for name in ("", "k", ":db1") if client(f"COMITY.DIGEST {name}")[:6] == "NOPERM"]

    assert denied() == [":db1"]
    assert admin("KEYSPACE DROP k DELETE") == admin("SWAPDB 0 1") == OK
    assert denied() == [""]


def test_commands_that_name_a_keyspace_need_its_database_and_no_other() -> None:
    cluster = started(1)
    assert Client(cluster, database=1)("SET k 1") == Client(cluster, database=2)("SET k 1") == OK
    assert (
        Client(cluster).pipeline("SET k 1", "KEYSPACE CREATE k", "CONFIG SET :db2:maxmemory 1gb") == [OK] * 3
    )
    (client,) = clients_of(cluster, "db=1", "(db=2 ~* +get)")
    for command in (
        *("KEYSPACE ALTER :db2 SHARDS 2", "KEYSPACE ALTER k REPLICATION gossip", "KEYSPACE LEAD :db2 1"),
        *("KEYSPACE CREATE :db3", "KEYSPACE CREATE j", "CONFIG SET :db2:maxmemory 1", "CONFIG UNDO 1"),
        *("CONFIG SET k:maxmemory 1", "CONFIG RESET 0 :db2:maxmemory", "COMITY.DIGEST :db2"),
    ):
        assert client(command) == "NOPERM No permissions to access database", command
    for command in ("KEYSPACE ALTER :db1 REPLICAS 1", "CONFIG SET :db1:maxmemory 1gb timeout 0"):
        assert client(command) == OK
    assert isinstance(client("COMITY.DIGEST :db1"), list)


def test_key_counts_cover_only_the_databases_of_the_user() -> None:
    cluster = started(1, clustered=True)
    assert Client(cluster)("SET k 1") == Client(cluster, database=1)("SET k 1") == OK
    (client,) = clients_of(cluster, "db=1")
    assert client("INFO keyspace").split() == [b"#", b"Keyspace", b"db1:keys=1,expires=0,avg_ttl=0"]
    assert [json.loads(client(f"KEYSPACE INFO {name}"))["keys"] for name in ("default", ":db1")] == [None, 1]
    count = f"CLUSTER COUNTKEYSINSLOT {slot_of(b'k')}"
    assert Client(cluster, clustered=True).pipeline(count, "AUTH app pw", count) == [1, OK, 0]
