"""A client stays in its numbered database across reconnects and retries."""

import pytest
import redis
from tests.support.waiting import until

import comity
from comity.client import leases


def in_database(node, database):
    return redis.Redis("127.0.0.1", node.endpoint.redis_port, db=database)


def test_first_write_with_lost_reply_applies_once_in_its_database(connect, proxy, node, plain_client):
    database = next(n for n in range(10, 16) if not in_database(node, n).exists("count"))
    client = connect(db=database)
    for expected in (1, 2):
        proxy.lose_reply = b"INCR"
        assert client.incr("count") == expected
    assert plain_client.get("count") is None
    until("the client has learned the database's group", lambda: client.caller.members.default.exists)
    assert client.caller.members.default.shards.groups != (0,)


def test_prefix_of_a_leaderless_keyspace_is_plain_text_in_another_database(connect, proxy, node):
    in_database(node, 1).delete("carts:n")
    proxy.lose_reply = b"INCR"
    assert connect(db=1).incr("carts:n") == 1


def test_routes_of_database_zero_leave_out_other_databases(connect, node):
    in_database(node, 1).set("a", 1)
    client = connect()
    client.ping()
    assert set(client.caller.members.keyspaces) == {b"default", b"carts", b"many", b"weak"}


def test_url_selects_the_database_and_its_leases_are_separate(node):
    address = node.endpoint.redis_address
    with (
        comity.Client.from_url(f"redis://{address},{address}/2") as client,
        comity.Client.from_url(f"redis://{address}") as other,
        leases.Lease(client, "job", holder="two"),
    ):
        assert leases.Lease(in_database(node, 2), "job").holders() == ["two"]
        assert leases.Lease(other, "job").holders() == []


def test_database_out_of_range_raises_the_error_of_the_server(connect):
    with pytest.raises(redis.ResponseError, match="out of range"):
        connect(db=99).set("a", 1)


def test_select_on_a_pool_is_rejected_unless_it_changes_nothing(connect):
    client = connect(db=1)
    assert client.select(1)
    with pytest.raises(redis.ResponseError, match="create a client with db="):
        client.select(2)


def test_select_on_a_single_connection_survives_a_reconnect(connect, proxy, node, plain_client):
    in_database(node, 3).delete("count")
    client = connect(single_connection_client=True)
    client.select(3)
    proxy.lose_reply = b"INCR"
    assert client.incr("count") == 1
    assert (in_database(node, 3).get("count"), plain_client.get("count")) == (b"1", None)


def test_select_in_a_pipeline_does_not_affect_later_calls(connect, node):
    client = connect(db=1, max_connections=1)
    client.set("a", "one")
    assert client.pipeline(False).select(2).set("a", "two").execute() == [True, True]
    assert (client.get("a"), in_database(node, 2).get("a")) == (b"one", b"two")


def test_rest_of_a_pipeline_is_not_retried_without_its_select(connect, proxy, plain_client):
    proxy.reject = b"SELECT", b"+OK\r\n-CLUSTERDOWN no quorum\r\n"
    with pytest.raises(redis.exceptions.ClusterDownError):
        connect(level="linearizable").pipeline(False).select(2).set("a", "two").execute()
    assert plain_client.get("a") is None


def test_reset_leaves_the_client_in_its_database(connect):
    client = connect(db=1, max_connections=1, protocol=2)
    client.set("a", "one")
    client.execute_command("RESET")
    assert client.get("a") == b"one"


def test_near_cache_follows_the_writes_of_its_database(connect, node, plain_client):
    writer = in_database(node, 4)
    writer.set("a", "old")
    plain_client.set("a", "zero")
    client = connect(db=4, level="session", near_cache=10)
    until("a read is cached", lambda: client.get("a") == b"old" and client.near.hits)
    writer.set("a", "new")
    until("the cache is invalidated", lambda: client.get("a") == b"new")


def test_near_cache_and_routes_follow_a_swap(connect, node, plain_client):
    for database in (5, 6):
        in_database(node, database).set("a", database)
    client = connect(db=5, level="session", near_cache=10)
    until("a read is cached", lambda: client.get("a") == b"5" and client.near.hits)
    groups = client.caller.members.default.shards.groups
    plain_client.swapdb(5, 6)
    until("the cache is invalidated", lambda: client.get("a") == b"6")
    until("the routes are updated", lambda: client.caller.members.default.shards.groups != groups)


def test_commands_and_transactions_reach_other_databases(connect, node):
    other = in_database(node, 7)
    other.flushdb()
    client = connect(db=1, max_connections=1)
    client.mset({"a": "moved", "b": "copied", "c": "queued"})
    assert client.move("a", 7)
    assert client.copy("b", "b", destination_db=7)
    assert client.pipeline().move("c", 7).execute() == [True]
    assert client.pipeline().select(7).set("d", "selected").execute() == [True, True]
    assert other.mget("a", "b", "c", "d") == [b"moved", b"copied", b"queued", b"selected"]
    assert client.mget("a", "b", "c", "d") == [None, b"copied", None, None]
