"""Transactions and scripts may contain the node commands that Redis allows there."""

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.formats.reply_arrays import split_array
from comity.store.command_table import TABLE
from comity.store.scripts.lua import sha_of

LIBRARY = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)"


@pytest.fixture(scope="module")
def cluster():
    cluster = settled_cluster(Cluster(3))
    assert cluster.call(1, ("KEYSPACE", "CREATE", "other"), within_ms=5000) == b"+OK\r\n"
    cluster.run(200)
    return cluster


def transaction(cluster, *commands, connection=None):
    """Run commands between MULTI and EXEC on node 2, and return the reply to EXEC."""
    connection = connection or cluster.connect(2)
    cluster.send(2, connection, ("MULTI",), *commands)
    cluster.received(2, connection)
    cluster.send(2, connection, ("EXEC",))
    for _ in range(2000):
        if (2, connection) in cluster.replies:
            break
        cluster.run(1)
    return cluster.received(2, connection)


def test_split_array_keeps_nested_and_binary_elements_whole():
    elements = [b"$4\r\n*\r\n:\r\n", b"*-1\r\n", b"%1\r\n+a\r\n*2\r\n_\r\n$-1\r\n", b"*0\r\n", b"-ERR x\r\n"]
    assert split_array(b"*5\r\n" + b"".join(elements)) == elements


def test_every_redis_node_command_is_queued_unless_it_is_no_multi(cluster):
    rejected = set()
    for command in TABLE.values():
        if "connection" not in command.flags or command.group in ("comity", "transactions"):
            continue
        for entry in command.subcommands or (command,):
            words = entry.name.split(b"|")
            words += [b"0"] * (abs(entry.arity) - len(words))
            reply = cluster.call(2, ("MULTI",), tuple(words))
            if "skips_multi" not in entry.flags and reply != b"+OK\r\n+QUEUED\r\n":
                rejected.add(entry.title)
    search = {"FT.CREATE", "FT.SEARCH", "FT.INFO", "FT._LIST", "FT.DROPINDEX"}
    search |= {"FT.AGGREGATE", "FT.CURSOR", "FT.ALTER", "FT.ALIASADD", "FT.ALIASUPDATE", "FT.ALIASDEL"}
    assert rejected == {"SAVE", "SYNC", "PSYNC", "CLIENT REPLY", "SWAPDB", *search}


@pytest.mark.parametrize(
    "writes",
    [[], [("SET", "a", 1)], [("SET", "a", 1), ("SET", "other:a", 1)], [("EVAL", "return {ok='OK'}", 1, "a")]],
    ids=["no keys", "one group", "two groups", "script"],
)
def test_node_commands_reply_in_their_positions(cluster, writes):
    reply = transaction(cluster, ("SCRIPT", "EXISTS", "0" * 40), *writes, ("PUBSUB", "NUMSUB", "c"))
    assert split_array(reply) == [b"*1\r\n:0\r\n", *[b"+OK\r\n"] * len(writes), b"*2\r\n$1\r\nc\r\n:0\r\n"]


def test_commands_that_reply_later_run_in_order(cluster):
    reply = transaction(
        cluster,
        ("CONFIG", "SET", "slowlog-max-len", 77),
        ("SET", "a", "b"),
        ("CONFIG", "GET", "slowlog-max-len"),
        ("FUNCTION", "LOAD", LIBRARY),
    )
    assert split_array(reply) == [b"+OK\r\n", b"+OK\r\n", encode(("slowlog-max-len", 77)), b"$3\r\nlib\r\n"]
    assert cluster.call(2, ("FCALL", "seven", 0)) == b":7\r\n"


def test_aborted_transaction_publishes_nothing_and_committed_one_publishes_once(cluster):
    subscriber, client = cluster.connect(2), cluster.connect(2)
    cluster.send(2, subscriber, ("SUBSCRIBE", "news"))
    cluster.send(2, client, ("WATCH", "w"))
    cluster.run(20)
    cluster.received(2, subscriber)
    cluster.call(1, ("SET", "w", 1))
    assert transaction(cluster, ("PUBLISH", "news", "x"), connection=client) == b"*-1\r\n"
    assert cluster.received(2, subscriber) == b""
    reply = transaction(cluster, ("PUBLISH", "news", "y"), ("INCR", "w"), connection=client)
    assert reply == b"*2\r\n:1\r\n:2\r\n"
    assert cluster.received(2, subscriber) == encode(("message", "news", "y"))


def test_evalsha_runs_a_script_that_its_transaction_loads(cluster):
    sha = sha_of(b"return 41")
    reply = transaction(cluster, ("SCRIPT", "LOAD", "return 41"), ("EVALSHA", sha, 0))
    assert split_array(reply) == [b"$40\r\n%b\r\n" % sha, b":41\r\n"]


@pytest.mark.parametrize(
    "commands",
    [
        [("FUNCTION", "FLUSH"), ("FCALL", "seven", 0)],
        [("AUTH", "user", "password"), ("GET", "a")],
        [("HELLO", 3), ("GET", "a")],
        [("CONFIG", "SET", "timeout", 0, "Notify-Keyspace-Events", "KA"), ("SET", "a", "b")],
        [("CONFIG", "NONSENSE")],
        [("SCRIPT", "LOAD")],
    ],
)
def test_command_that_cannot_run_correctly_aborts_its_transaction(cluster, commands):
    assert transaction(cluster, *commands).startswith(b"-EXECABORT")


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    ("text", "reply"),
    [
        ("return redis.call('INFO', 'server'):sub(1, 8)", b"$8\r\n# Server\r\n"),
        ("return redis.call('PUBSUB', 'NUMSUB', 'c')", b"*2\r\n$1\r\nc\r\n:0\r\n"),
        ("return redis.call('COMMAND', 'DOCS', 'get')[1]", b"$3\r\nget\r\n"),
        ("return type(redis.call('SLOWLOG', 'LEN'))", b"$6\r\nnumber\r\n"),
        ("return type(redis.call('CLIENT', 'HELP'))", b"$5\r\ntable\r\n"),
        ("return redis.pcall('CLIENT', 'ID')", b"-ERR This Redis command is not allowed from script\r\n"),
        ("return redis.pcall('SCRIPT', 'FLUSH')", b"-ERR This Redis command is not allowed from script\r\n"),
    ],
)
def test_script_calls_node_commands_without_noscript(cluster, protocol, text, reply):
    connection = cluster.connect(2)
    cluster.send(2, connection, ("HELLO", protocol))
    cluster.received(2, connection)
    cluster.send(2, connection, ("EVAL", text, 0))
    cluster.run(10)
    assert cluster.received(2, connection) == reply
