"""The client repeats a command only if the error shows that this is safe."""

import pytest
import redis

from comity.client.call import Call
from comity.client.commands import CommandInfo, CommandRouter, Request
from comity.client.request_ids import RequestIds
from comity.client.topology import ClusterTopology, Keyspace
from comity.node.auth.acl import LEASE_EXPIRED
from comity.node.clients.wording import reworded
from comity.node.runtime import errors
from comity.node.runtime.errors import LOADING_ERROR
from comity.node.txn.retries import CONTENTION_ERROR, SCRIPT_CONTENTION_ERROR

REJECTIONS = [
    *(errors.NO_QUORUM, errors.OVERLOADED, errors.NOT_A_MEMBER, errors.LOADING, errors.STOPPING),
    *(errors.MOVED, errors.HELD, errors.PARK_TIMEOUT, CONTENTION_ERROR, SCRIPT_CONTENTION_ERROR),
    *(f"-{text}\r\n".encode() for text in (LOADING_ERROR, LEASE_EXPIRED.text)),
]


def is_retried(commands, replies):
    """Return whether a pipeline is sent again after these replies, of which strings are errors."""
    members = ClusterTopology([("127.0.0.1", 1)], "round-robin", "")
    router = CommandRouter(members, "", str.encode)
    call = Call([router.request(tuple(command.split())) for command in commands])
    parsed = [redis.ResponseError(reply) if isinstance(reply, str) else reply for reply in replies]
    return call.on_replies(parsed, RequestIds(), members) is not None


@pytest.mark.parametrize("error", REJECTIONS)
def test_script_that_a_node_has_rejected_is_retried(error):
    assert is_retried(["EVAL script 0"], [reworded(error)[1:-2].decode()])


@pytest.mark.parametrize("name", ["EVAL", "EVALSHA", "FCALL"])
@pytest.mark.parametrize(
    "error",
    [
        "TRYAGAIN the lock is taken",
        "LOADING the cache is warming up",
        "TRYAGAIN too much data: nothing was done; try again script: 4f3a, on @user_script:1.",
    ],
)
def test_script_that_fails_by_itself_is_not_retried(name, error):
    assert not is_retried([f"{name} script 0"], [error])
    assert not is_retried(["PING", f"{name} script 0"], [errors.OVERLOADED[1:-2].decode(), error])


def test_rest_of_a_transaction_in_a_plain_pipeline_is_not_retried_without_its_start():
    down = LEASE_EXPIRED.text
    assert not is_retried(["MULTI", "INCR a", "INCR b", "EXEC"], [b"OK", down, down, down])
    assert not is_retried(["WATCH a", "GET a"], [b"OK", down])
    assert is_retried(["PING", "INCR a", "INCR b"], [b"PONG", down, down])


def test_unordered_writes_are_retried_with_their_ids_after_a_later_one_has_run():
    members, numbers = ClusterTopology([("127.0.0.1", 1)], "round-robin", ""), RequestIds()
    info, keyspace = CommandInfo(takes_request_id=True), Keyspace(logged=True)
    call = Call([Request(("INCR", key), info, [key], keyspace, 0, True) for key in (b"a", b"b", b"c")])
    call.is_ordered = False
    sent = call.commands_to_send(numbers)
    assert call.on_replies([1, redis.ResponseError("TRYAGAIN nothing was done"), 1], numbers, members)
    assert (call.commands_to_send(numbers), call.outcome_unknown) == (sent[1:], True)
