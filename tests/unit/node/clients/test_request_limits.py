"""Large requests: their limits, the errors past them, and the timeouts that they extend."""

import random

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.formats.requests import RequestParser
from comity.formats.skipped_requests import SkippedRequest
from comity.node.clients import connection as connection_module
from comity.node.groups.log import batching, proposer
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import OVERLOADED
from comity.node.txn.route.multi import QUEUED_PER_TURN

OK, PONG = b"+OK\r\n", b"+PONG\r\n"
MEBIBYTE = 1 << 20
TOO_LONG = b"-ERR string exceeds maximum allowed size (proto-max-bulk-len)"
LARGE_DELETE = encode(("DEL", *range(100_000)))


@pytest.fixture
def cluster():
    return settled_cluster(Cluster(3))


def configure(cluster, *words):
    assert cluster.call(1, ("CONFIG", "SET", *words), within_ms=1000) == OK
    cluster.run(50)


def follower_of(cluster):
    return cluster.hosts[1].default.core.leader % 3 + 1


def feed(cluster, node, connection, data):
    cluster.hosts[node].set_time(cluster.now_ns, cluster.wall_ms)
    cluster.hosts[node].client_input.on_data(connection, data)
    cluster.turn(node)


def begin_large_request(cluster, node):
    """Send the first half of a request whose estimate is about four seconds."""
    feed(cluster, node, cluster.connect(node), LARGE_DELETE[:100_000])


def stall(cluster, node, milliseconds):
    """Let time pass while a node neither sends nor receives."""
    host = cluster.hosts.pop(node)
    cluster.run(milliseconds)
    cluster.hosts[node] = host


@pytest.mark.parametrize("seed", range(20))
def test_parser_skips_oversized_requests_however_the_stream_is_split(seed):
    rng = random.Random(seed)
    kinds = [
        (("GET", "k"), None),
        (("SET", "k", b"*1\r\n$1\r\n" * 12 + b"1234"), None),
        (("SET", "k", b"*1\r\n$1\r\n" * 12 + b"12345", "EX", 1), b"proto-max-bulk-len"),
        (("MSET", *[b"x" * 90] * 4), b"client-query-buffer-limit"),
        (("DEL", *[""] * 10), b"10 arguments"),
    ]
    sent = rng.choices(kinds, k=30)
    data = b"".join(encode(words) for words, _ in sent)
    parser, parsed = RequestParser(300, 10), []
    parser.set_limits(300, 10, unauthenticated=False, max_value_bytes=100)
    while data:
        size = rng.choice([1, 2, 7, 50, 130, 5000])
        parsed += parser.feed(data[:size])
        data = data[size:]
    assert (parser.error, parser.pending_bytes) == (None, 0)
    for (words, error), args in zip(sent, parsed, strict=True):
        assert error in args.error if error else encode(args) == encode(words)


def test_malformed_header_in_skipped_request_is_a_protocol_error():
    parser = RequestParser()
    parser.set_limits(300, 10, unauthenticated=False, max_value_bytes=100)
    (skipped,) = parser.feed(b"*11\r\n$1\r\na\r\nGET k\r\n")
    assert isinstance(skipped, SkippedRequest)
    assert "invalid bulk length" in str(parser.error)


@pytest.mark.parametrize(
    ("offset", "limit"),
    [
        (2**32 - 1, b"; proto-max-bulk-len allows 838860800 bits"),
        (2**32, b""),  # Redis rejects it too.
        (-1, b""),
    ],
)
def test_bit_offset_that_a_higher_limit_would_allow_is_rejected_with_the_limit(offset, limit):
    cluster = Cluster(1)
    cluster.elect()
    cluster.run(1000)
    reads = () if limit else (("GETBIT", "b", offset), ("BITFIELD", "b", "GET", "u1", offset))
    for words in (("SETBIT", "b", offset, 1), ("BITFIELD", "b", "SET", "u1", offset, 1), *reads):
        assert cluster.call(1, words) == b"-ERR bit offset is not an integer or out of range%b\r\n" % limit


def test_value_limit_applies_to_open_connections_and_to_strings_that_grow(cluster):
    node = follower_of(cluster)
    connection = cluster.connect(node)
    configure(cluster, "proto-max-bulk-len", "1mb")
    assert cluster.call(node, ("CONFIG", "GET", "proto-max-bulk-len")).endswith(b"1048576\r\n")
    value = b"x" * MEBIBYTE
    cluster.send(node, connection, ("SET", "k", value), ("SET", "k", value + b"x"), ("PING",))
    cluster.run(20)
    first, error, last = cluster.received(node, connection).splitlines(keepends=True)
    assert (first, last) == (OK, PONG)
    assert error.startswith(TOO_LONG)
    for words in (("APPEND", "k", "x"), ("SETRANGE", "k", MEBIBYTE, "x")):
        assert cluster.call(node, words).startswith(TOO_LONG)
    assert cluster.call(node, ("SETBIT", "k", 8 * MEBIBYTE, 1)).startswith(b"-ERR bit offset")
    configure(cluster, "proto-max-bulk-len", "0")
    assert cluster.call(node, ("APPEND", "k", "x")) == b":1048577\r\n"
    cluster.kill(node)
    cluster.start(node)  # Replays each entry under the limit that it was logged with.
    cluster.run(1000)
    assert cluster.call(node, ("STRLEN", "k"), within_ms=1000) == b":1048577\r\n"


@pytest.mark.slow
def test_oversized_command_aborts_its_transaction(cluster):
    configure(cluster, "client-query-buffer-limit", "1mb")
    half = b"x" * 600_000
    replies = cluster.call(1, ("MULTI",), ("SET", "a", 1), ("MSET", "b", half, "c", half), ("EXEC",))
    assert b"(client-query-buffer-limit): nothing was done; split it\r\n-EXECABORT" in replies
    replies = cluster.call(1, ("MULTI",), ("SET", "b", half), ("SET", "c", half), ("EXEC",))
    assert b"1048576 bytes (client-query-buffer-limit) may be queued\r\n-EXECABORT" in replies
    configure(cluster, "comity-transaction-commands", "1")
    assert b"at most 1 commands" in cluster.call(1, ("MULTI",), ("SET", "a", 1), ("SET", "a", 2), ("EXEC",))
    assert cluster.call(1, ("EXISTS", "a", "b", "c")) == b":0\r\n"


def test_raising_the_value_limit_raises_the_request_limit():
    cluster = settled_cluster(Cluster(1, bounds=NodeLimits(request_bytes=MEBIBYTE, waiting_bytes=MEBIBYTE)))
    request = encode(("SET", "k", bytes(2 * MEBIBYTE)))
    for raised in (False, True):
        connection = cluster.connect(1)
        feed(cluster, 1, connection, request[:-10])
        feed(cluster, 1, connection, request[-10:])
        assert cluster.received(1, connection).startswith(OK if raised else TOO_LONG)
        configure(cluster, "proto-max-bulk-len", "2mb")
    assert b"between 1048576 and 536870912" in cluster.call(1, ("CONFIG", "SET", "proto-max-bulk-len", "1gb"))


def test_request_without_room_is_rejected_and_connection_stays_open():
    cluster = settled_cluster(Cluster(1, bounds=NodeLimits(waiting_bytes=100_000)))
    connection, request = cluster.connect(1), encode(("SET", "k", bytes(200_000), "EX", 9))
    feed(cluster, 1, connection, request[:150_000])
    assert cluster.hosts[1].clients.connections[connection].buffered_bytes < 100
    feed(cluster, 1, connection, request[150_000:] + encode(("PING",)))
    assert cluster.received(1, connection) == OVERLOADED + PONG


@pytest.mark.slow_after_first
@pytest.mark.parametrize("large", range(4))
def test_value_over_the_output_limit_is_returned_among_small_ones_from_other_nodes(large):
    cluster = settled_cluster(Cluster(3, bounds=NodeLimits(connection_output_bytes=64_000)))
    create = ("KEYSPACE", "CREATE", "o", "SHARDS", 4, "REPLICAS", 1)
    assert cluster.call(1, create, within_ms=4000) == OK
    cluster.run(500)
    values = {f"o:{number}": bytes(100_000 if number == large else 1) for number in range(8)}
    for key, value in values.items():
        assert cluster.call(1, ("SET", key, value), within_ms=1000) == OK
    assert cluster.call(2, ("MGET", *values), within_ms=1000) == encode(tuple(values.values()))


@pytest.mark.slow
def test_transaction_of_100_000_commands_commits_through_a_follower(cluster):
    node, count = follower_of(cluster), 100_000
    connection = cluster.connect(node)
    feed(cluster, node, connection, encode(("MULTI",)) + encode(("SET", "k", 1)) * count + encode(("EXEC",)))
    cluster.run(50 + count // QUEUED_PER_TURN)
    assert cluster.received(node, connection).endswith(b"*%d\r\n" % count + OK * count)


@pytest.mark.slow
def test_dump_and_restore_carry_a_string_over_8_mb():
    cluster = settled_cluster(Cluster(1))
    assert cluster.call(1, ("SETRANGE", "k", 9 * MEBIBYTE, "end")).startswith(b":")
    dump = cluster.call(1, ("DUMP", "k")).partition(b"\r\n")[2][:-2]
    assert cluster.call(1, ("RESTORE", "copy", 0, dump)) == OK
    assert cluster.call(1, ("GETRANGE", "copy", 9 * MEBIBYTE, -1)) == b"$3\r\nend\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("mode", ["raft", "chain"])
def test_stalled_node_keeps_its_roles_during_a_large_request(cluster, mode):
    assert cluster.call(1, ("KEYSPACE", "CREATE", "o", "REPLICATION", mode), within_ms=4000) == OK
    cluster.run(1500)
    leader, follower = cluster.hosts[1].default.core.leader, follower_of(cluster)
    host = cluster.hosts[follower]
    version = host.context.catalogue_version
    begin_large_request(cluster, follower)
    stall(cluster, leader if mode == "raft" else follower % 3 + 1, 2500)
    assert (host.metrics.leaders_lost, host.context.catalogue_version) == (0, version)


def test_leader_keeps_leading_while_both_followers_are_stalled_by_a_large_request(cluster):
    leader = cluster.hosts[1].default.core.leader
    begin_large_request(cluster, leader)
    cluster.cut = {(node, leader) for node in cluster.hosts}
    cluster.run(3000)
    assert cluster.hosts[leader].default.is_leader
    cluster.run(1500)
    assert not cluster.hosts[leader].default.is_leader


def test_leader_that_stalled_during_a_large_request_waits_as_long_for_its_followers(cluster):
    leader = cluster.hosts[1].default.core.leader
    begin_large_request(cluster, leader)
    stall(cluster, leader, 2500)
    cluster.cut = {(node, leader) for node in cluster.hosts}
    cluster.run(3500)
    assert cluster.hosts[leader].default.is_leader
    cluster.run(5000)
    assert not cluster.hosts[leader].default.is_leader
    assert not cluster.hosts[leader].context.timeout_extension.ns


def test_silent_leader_is_replaced_although_large_requests_keep_arriving(cluster):
    leader, follower = cluster.hosts[1].default.core.leader, follower_of(cluster)
    for _ in range(7):
        begin_large_request(cluster, follower)
        stall(cluster, leader, 1000)
    assert cluster.hosts[follower].default.core.leader not in (0, leader)


def test_extension_lasts_until_the_large_write_times_out(cluster):
    follower = follower_of(cluster)
    host, connection = cluster.hosts[follower], cluster.connect(follower)
    cluster.cut = {(follower, node) for node in cluster.hosts}
    cluster.send(follower, connection, ("SET", "k", bytes(5 * MEBIBYTE)))  # Its estimate is 1.3 s.
    cluster.run(cluster.bounds.request_deadline_ns // 1_000_000 + 1000)
    assert host.context.timeout_extension.ns
    assert not cluster.received(follower, connection)
    cluster.run(2000)
    assert cluster.received(follower, connection).startswith(b"-INDETERMINATE")
    assert not host.context.timeout_extension.ns


@pytest.mark.slow
def test_batches_wait_at_the_leader_behind_a_large_entry(monkeypatch):
    cluster = settled_cluster(Cluster(3, fast_path=False))  # The fast path takes no truly large entry.
    monkeypatch.setattr(proposer, "LARGE_ENTRY_BYTES", 1000)
    leader, follower = cluster.hosts[1].default.core.leader, follower_of(cluster)
    core = cluster.hosts[leader].default.core
    last, large, small = core.log.last, cluster.connect(leader), cluster.connect(follower)
    cluster.cut = {(leader, node) for node in cluster.hosts}
    cluster.send(leader, large, ("SET", "k", bytes(2000)))
    cluster.send(follower, small, ("APPEND", "k", "x"))
    cluster.run(50)
    assert core.log.last == last + 1
    cluster.cut = set()
    cluster.run(340)
    assert (cluster.received(leader, large), cluster.received(follower, small)) == (OK, b":2001\r\n")
    assert cluster.hosts[follower].metrics.resent_batches == 0


def test_large_batch_shares_its_entry_and_survives_a_change_of_leader(cluster, monkeypatch):
    monkeypatch.setattr(batching, "RELEASED_ARGUMENT_BYTES", 1000)
    monkeypatch.setattr(proposer, "LARGE_ENTRY_BYTES", 1000)
    leader = cluster.hosts[1].default.core.leader
    replica, client = cluster.hosts[leader].default, cluster.connect(leader)
    others = set(cluster.hosts) - {leader}
    cluster.cut = {link for node in others for link in ((leader, node), (node, leader))}
    cluster.send(leader, client, ("APPEND", "k", bytes(MEBIBYTE)))
    cluster.run(10)
    (pending,) = replica.writes.inflight_batches.values()
    assert pending.payload.obj is replica.core.log.entries[-1].payload
    (args,) = pending.builder.commands
    assert args[2].obj is pending.payload.obj
    while cluster.hosts[min(others)].default.core.leader not in others:
        cluster.run(50)
    cluster.cut = set()
    cluster.run(500)
    assert cluster.received(leader, client) == b":%d\r\n" % MEBIBYTE
    assert (type(args[2]), args[2]) == (bytes, bytes(MEBIBYTE))


def test_released_argument_is_restored_before_a_timeout(cluster, monkeypatch):
    monkeypatch.setattr(batching, "RELEASED_ARGUMENT_BYTES", 1000)
    monkeypatch.setattr(proposer, "LARGE_ENTRY_BYTES", 1000)
    leader, value = cluster.hosts[1].default.core.leader, bytes(range(256)) * 300
    writes, client = cluster.hosts[leader].default.writes, cluster.connect(leader)
    cluster.cut = {(leader, node) for node in cluster.hosts if node != leader}
    cluster.send(leader, client, ("HSET", "k", "a", value, "b", value[:-1] + b"!"))
    cluster.run(10)
    (args,) = next(iter(writes.inflight_batches.values())).builder.commands
    assert (type(args[3]), type(args[5])) == (memoryview, bytes)  # The second only begins like the first.
    writes.expire(writes.context.now_ns, is_final=True)
    assert not writes.inflight_batches
    assert (type(args[3]), args[3], args[5]) == (bytes, value, value[:-1] + b"!")


def test_large_replies_are_sent_in_order_without_being_joined(cluster, monkeypatch):
    monkeypatch.setattr(connection_module, "MAX_JOINED_BYTES", 100)
    client, sent, text = cluster.connect(1), [], b"x" * 100
    cluster.turned = lambda _, turn: sent.extend(data for _, data in turn.replies)
    ping, echo, large = ("PING",), ("ECHO", text), b"$100\r\n%b\r\n" % text
    feed(cluster, 1, client, b"".join(map(encode, [ping, ping, echo, echo, ping])))
    assert sent == [PONG * 2, large, large, PONG]
