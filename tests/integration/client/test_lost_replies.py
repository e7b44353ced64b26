"""A write whose reply is lost is applied exactly once, or raises `UnknownOutcomeError`."""

from typing import Any

import pytest
import redis
from tests.integration.client.adapters import Connect, FaultyProxy

import comity
from comity.client import leases
from comity.store.sessions.client_sessions import TOO_MANY_FORGOTTEN, UNKNOWN_CLIENT


@pytest.mark.parametrize("single", [False, True])
def test_command_with_lost_reply_applies_once(connect: Connect, proxy: FaultyProxy, single: bool) -> None:
    proxy.lose_reply = b"INCR"
    assert connect(single_connection_client=single).incr("count") == 1
    assert not proxy.lose_reply


@pytest.mark.parametrize("transaction", [False, True])
def test_pipeline_with_lost_reply_applies_once(
    connect: Connect, proxy: FaultyProxy, transaction: bool
) -> None:
    proxy.lose_reply = b"INCR"
    assert connect().pipeline(transaction).incr("count").incr("count").mget([]).execute() == [1, 2, []]


def test_lost_exec_reply_is_unknown_outcome_not_watch_error(connect: Connect, proxy: FaultyProxy) -> None:
    client = connect()
    pipe = client.pipeline()
    pipe.watch("count")
    pipe.multi()
    proxy.lose_reply = b"EXEC"
    with pytest.raises(comity.UnknownOutcomeError):
        pipe.incr("count").execute()
    assert client.get("count") == b"1"


def test_connection_lost_after_watch_is_watch_error(connect: Connect, proxy: FaultyProxy) -> None:
    pipe = connect().pipeline()
    pipe.watch("count")
    proxy.lose_reply = b"GET"
    with pytest.raises(redis.WatchError):
        pipe.get("count")


def test_pipeline_is_not_retried_if_read_could_see_later_write(connect: Connect, proxy: FaultyProxy) -> None:
    proxy.lose_reply = b"INCR"
    with pytest.raises(comity.UnknownOutcomeError):
        connect().pipeline(False).get("count").incr("count").execute()


def test_script_is_not_retried(connect: Connect, proxy: FaultyProxy, plain_client: redis.Redis) -> None:
    proxy.lose_reply = b"INCR"
    with pytest.raises(comity.UnknownOutcomeError):
        connect().eval("return redis.call('INCR', KEYS[1])", 1, "count")
    assert plain_client.get("count") == b"1"


def test_rejected_retry_does_not_hide_applied_first_attempt(connect: Connect, proxy: FaultyProxy) -> None:
    proxy.lose_reply, proxy.reject = b"INCR", (b"INCR", b"-MISCONF the disk is full\r\n")
    assert connect().incr("count") == 1


@pytest.mark.parametrize(
    "error",
    [UNKNOWN_CLIENT, TOO_MANY_FORGOTTEN, b"CLUSTERDOWN no quorum", b"LOADING now"],
    ids=["forgotten", "full", "down", "loading"],
)
def test_rejected_pipeline_is_retried(connect: Connect, proxy: FaultyProxy, error: bytes) -> None:
    proxy.reject = b"INCR", b"-%b\r\n" % error * 2
    assert connect().pipeline(False).incr("count").incr("count").execute() == [1, 2]


def test_rejected_write_is_not_retried_after_later_write(connect: Connect, proxy: FaultyProxy) -> None:
    proxy.reject = b"first", b"-TRYAGAIN soon\r\n+OK\r\n"
    with pytest.raises(redis.exceptions.TryAgainError):
        connect().pipeline(False).set("a", "first").set("a", "second").execute()


def test_transaction_that_cannot_be_deduplicated_still_runs(connect: Connect) -> None:
    client = connect()
    assert client.pipeline().incr("count").eval("return 7", 0).execute() == [1, 7]
    assert client.pipeline().incr("count").delete(*(f"many:{at}" for at in range(9))).execute() == [2, 0]


def test_connection_closed_while_idle_causes_no_unknown_outcome(
    connect: Connect, proxy: FaultyProxy, plain_client: redis.Redis
) -> None:
    client = connect(port=proxy.node_port)
    plain_client.client_kill_filter(_id=client.client_id())
    plain_client.set("a", "the node has had another turn")
    assert client.eval("return 7", 0) == 7


def test_retried_lease_release_succeeds(proxy: FaultyProxy) -> None:
    with comity.Client(port=proxy.port) as client, leases.Lease(client, "jobs"):
        proxy.lose_reply = b"DEL"


def test_fenced_read_blocks_writes_with_older_token(plain_client: redis.Redis) -> None:
    assert leases.write(plain_client, "a", "one", 1)
    assert leases.read(plain_client, "a", 2) == b"one"
    assert not leases.write(plain_client, "a", "late", 1)
    assert leases.write(plain_client, "a", "two", 2)


@pytest.mark.parametrize("more", ["", "+client|once"])
def test_user_can_write_with_or_without_client_once_permission(
    connect: Connect, plain_client: Any, more: str
) -> None:
    plain_client.execute_command(
        f"ACL SETUSER app reset on >secret ~* +incrby +command +comity.routes {more}"
    )
    assert connect(username="app", password="secret").incr("count") == 1
