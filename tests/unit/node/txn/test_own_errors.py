"""A script may return any error, including one with which a node rejects a command."""

import random
from itertools import cycle

import pytest
import redis
from tests.support.backend_cluster import BackendQueues
from tests.support.memory_client import OK, Client
from tests.support.queue_cluster import GATEWAY, MEMBER, Queues

from comity.client.errors import TRANSIENT_ERRORS, is_rejection_by_node
from comity.formats.reply_arrays import split_array
from comity.node.clients.error_texts import ERROR_TEXTS
from comity.node.runtime import errors
from comity.node.runtime.messages import core as messages
from comity.store.commands import migration, two_phase
from comity.store.sessions import tickets

BODY = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return {err = ARGV[1]}"
LIBRARY = f"#!lua name=own\nredis.register_function('fail', function(KEYS, ARGV) {BODY} end)"
CODES = ("CLUSTERDOWN", "TRYAGAIN", "LOADING", "INDETERMINATE", "MISCONF", "BUSY ", "OOM", "READONLY")
TEXTS = sorted(
    {
        each[1:].decode().strip()
        for module in (errors, migration, two_phase, tickets)
        for each in vars(module).values()
        if isinstance(each, bytes) and each[:1] == b"-"
    }
    | {text.replace("…", "q") for text in ERROR_TEXTS if text.startswith(CODES)}
    | {"CLUSTERDOWN payments are closed", "TRYAGAIN later", "LOADING the truck", "ERR malformed order"}
)
"""Each kind of a node's rejection, the signals that nodes exchange, and errors that only resemble them."""
FORMS = ("eval", "fcall", "pipeline", "mixed pipeline", "multi", "once", "pipelined multi")
CLUSTERS = {"one shard": Queues, "shards": lambda: Queues(4), "backend": BackendQueues}


def prepared(kind, outage):
    cluster = CLUSTERS[kind]()
    assert cluster.admin(["FUNCTION", "LOAD", LIBRARY]) == b"own"
    assert cluster.admin(f"CONFIG SET comity-outage {outage}") == OK
    cluster.run(1000)
    return cluster


def reads_as_rejection(text):
    return text.split()[0] in TRANSIENT_ERRORS and is_rejection_by_node(redis.ResponseError(text))


def commands_of(form, keys, text, number):
    """Return the commands of a form, and the positions of the replies that hold a script's error."""
    script = [*(("FCALL", "fail") if form == "fcall" else ("EVAL", BODY)), len(keys), *keys, text]
    other = ["SET", f"{keys[0]}.other", 1]
    return {
        "pipeline": ([script] * 3, [0, 1, 2]),
        "mixed pipeline": ([script, other, script, other, script, other], [0, 2, 4]),
        "multi": (["MULTI", script, "EXEC"], [2]),
        # The request ID is rejected, so the client sends the transaction again without it.
        "once": (["MULTI", script, f"CLIENT ONCE client{number} 1 EXEC", "MULTI", script, "EXEC"], [5]),
        "pipelined multi": (["MULTI", script, "EXEC"] * 3, [2, 5, 8]),
    }.get(form, ([script], [0]))


def exchange(client, commands):
    """Return the encoded replies. There are fewer if the node holds a command or closes the connection."""
    client.send(*commands)
    data = b""
    for _ in range(300):
        client.cluster.run(2)
        data += client.cluster.received(client.node, client.connection)
        if len(replies := split_array(b"*0\r\n" + data)) >= len(commands):
            break
    return replies


def check_error(reply, text):
    is_nested = reply[:1] == b"*"
    found = (split_array(reply)[0] if is_nested else reply).decode()[1:-2]
    if is_nested and text.startswith("LOADING"):  # redis-py raises it in place of the reply to EXEC.
        assert found.startswith("ERR ")
        assert not reads_as_rejection(found)
    elif reads_as_rejection(text):
        assert found.startswith(f"{text.split()[0]} the script has ")
        assert not reads_as_rejection(found)
    else:
        assert found == text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "kind", "outage"),
    [(1, "one shard", "wait"), (2, "shards", "wait"), (3, "backend", "wait"), (4, "shards", "error")],
)
def test_generated_scripts_run_once_whatever_error_they_return(seed, kind, outage):
    rng, cluster = random.Random(seed), prepared(kind, outage)
    for number, (text, form) in enumerate(zip(rng.sample(TEXTS, len(TEXTS)), cycle(FORMS))):
        keys = [f"q:{{{rng.randrange(9)}}}{number}.{at}" for at in range(rng.choice((1, 1, 3)))]
        commands, positions = commands_of(form, keys, text, number)
        node = rng.choice((1, MEMBER, GATEWAY, GATEWAY))
        replies, case = exchange(Client(cluster, node), commands), (text, form, node, keys)
        assert len(replies) == len(commands), case
        assert cluster.admin(f"GET {keys[0]}") == b"%d" % len(positions), (case, replies)
        for at in positions:
            check_error(replies[at], text)


@pytest.mark.slow
@pytest.mark.parametrize("error", [b"-CLUSTERDOWN closed\r\n", errors.INDETERMINATE, errors.MOVED])
def test_error_stays_the_scripts_own_if_its_reply_is_recovered_from_the_log(error):
    cluster, text = prepared("one shard", "wait"), error[1:-2].decode()
    cluster.withholds = lambda _, peer, *envelope: peer == GATEWAY and envelope[1] == messages.KIND_RELAYED
    client = Client(cluster, GATEWAY)
    client.send(["EVAL", BODY, 1, "q:a", text])
    cluster.run(20)
    ((replica, _, _),) = cluster.withheld
    cluster.withholds = lambda *_: False
    cluster.kill(replica)
    cluster.run(3000)
    check_error(cluster.received(GATEWAY, client.connection), text)
    assert Client(cluster, GATEWAY)("GET q:a") == b"1"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("return {err = ARGV[1]}", b"-LOADING the script has run, and then failed: rejected\r\n"),
        ("return {1, {err = ARGV[1]}}", b":1\r\n-LOADING the script has run, and then failed: rejected\r\n"),
        ("return '\\r\\n-' .. ARGV[1]", b"\r\n-LOADING nothing was done\r\n"),
        ("error({err = ARGV[1]})", b"-LOADING the script has run, and then failed: rejected\r\n"),
        ("return {err = ARGV[1] .. ' script: f, on @1'}", b"-LOADING nothing was done script: f, on @1\r\n"),
    ],
    ids=["without-writes", "in-an-array", "string", "raised", "with-location"],
)
def test_only_what_a_client_would_take_for_a_rejection_is_reworded(script, expected):
    (reply,) = exchange(Client(Queues(), GATEWAY), [["EVAL", script, 1, "q:a", "LOADING nothing was done"]])
    assert expected in reply
