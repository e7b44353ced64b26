"""At the limit on the memory of requests, large ones wait, none is lost, and small ones pass."""

from collections import defaultdict
from itertools import product

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster, encode
from tests.support.uploads import Uploader, feed

from comity.formats import resp
from comity.node.clients import input_room, manager, output_room
from comity.node.dispatch import client_input, link_room, scatter_gather
from comity.node.groups.log import reads
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.request_memory import Use
from comity.units import KIB, MIB

pytestmark = pytest.mark.slow

VALUE = b"v" * (200 * KIB)


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch):
    for module in (input_room, output_room, link_room, scatter_gather):
        monkeypatch.setattr(module, "MEDIUM_BYTES", 150 * KIB)
    monkeypatch.setattr(input_room, "PAUSED_BYTES", 128 * KIB)
    for module in (client_input, manager, reads):
        monkeypatch.setattr(module, "READ_BYTES_PER_TURN", 256 * KIB)


def with_keyspace(options, **bounds):
    cluster = started(3, bounds=NodeLimits(**bounds))
    cluster.run(1500)
    assert Client(cluster).pipeline("CONFIG SET comity-balance no", f"KEYSPACE CREATE k {options}") == [
        OK,
        OK,
    ]
    cluster.run(1500)
    return cluster


def held_input(cluster: Cluster) -> int:
    return sum(each.buffered_bytes for each in cluster.hosts[1].clients.connections.values())


@pytest.mark.parametrize("is_transaction", [False, True])
def test_large_senders_take_turns_and_a_silent_one_holds_up_nobody(is_transaction):
    cluster = started(1, bounds=NodeLimits(request_memory_bytes=3 * MIB))
    silent = Uploader(cluster).upload("SET", "silent", VALUE * 5)
    silent.unread = silent.unread[: 600 * KIB]
    silent.feed()
    senders = [Uploader(cluster) for _ in range(10)]
    commands = (
        [("MULTI",), *[("SET", "k", VALUE)] * 6, ("EXEC",)] if is_transaction else [("SET", "k", VALUE * 6)]
    )
    for sender in senders:
        for command in commands:
            sender.upload(*command)
    medium = Uploader(cluster).upload("SET", "medium", VALUE[: 140 * KIB])
    for step in range(1000):
        for sender in (*senders, medium):
            sender.feed(max_reads=1)
        assert held_input(cluster) < 4 * MIB
        cluster.run(1)
        if step == 10:
            assert medium.receive(within_ms=2) == [OK]
    assert [each.receive()[-1] for each in senders] == [[OK] * 6 if is_transaction else OK] * 10


def test_paused_senders_to_a_hung_shard_get_no_other_request_refused():
    cluster = with_keyspace("REPLICAS 1 NODES 3", waiting_bytes=4 * MIB, batch_bytes=64 * KIB)
    assert Client(cluster)("CONFIG SET comity-outage wait") == OK
    cluster.cut = {(1, 3), (3, 1), (2, 3), (3, 2)}
    cluster.run(3000)
    hung = [Uploader(cluster).upload("SET", f"k:{number}", VALUE) for number in range(60)]
    feed(cluster, hung, 700)
    assert held_input(cluster) > 4 * MIB
    bystander = Uploader(cluster).upload("SET", "own", VALUE)
    feed(cluster, [bystander], 40)
    assert bystander.receive(within_ms=2) == [OK]


@pytest.mark.parametrize(
    ("options", "keys"),
    [("REPLICAS 1 NODES 1", 1), ("REPLICAS 1 NODES 3", 1), ("SHARDS 4 REPLICAS 1 NODES 3", 6)],
    ids=["replica", "gateway", "across-shards"],
)
def test_slow_readers_get_every_reply_within_the_limit(options, keys):
    cluster = with_keyspace(options, request_memory_bytes=MIB, waiting_bytes=2 * MIB)
    names, bystander = [f"k:{number}" for number in range(keys)], Client(cluster)
    for name in names:
        assert bystander([b"SET", name, VALUE]) == OK
    command, reply = ("MGET", *names), b"*%d\r\n" % keys + resp.bulk(VALUE) * keys
    requests = {cluster.connect(1): encode(command) * 2 for _ in range(24 if keys == 1 else 10)}
    assert read_slowly(cluster, requests, reply * 2) <= MIB + 4 * len(reply)


def read_slowly(cluster: Cluster, requests: dict[int, bytes], expected: bytes) -> int:
    """Let connections of node 1 send at once, and read in rounds. Return the peak of their unsent replies."""
    host, bystander = cluster.hosts[1], Client(cluster)
    unsent, received, peak = defaultdict(int), defaultdict(bytes), 0

    def measure(node, turn):
        nonlocal peak
        for number, data in turn.replies:
            if node == 1 and number in requests:
                unsent[number] += len(data)
                host.client_input.on_writable(number, False)
        if node == 1:
            host.clients.output_room.on_measured(unsent)
            peak = max(peak, sum(unsent.values()))

    cluster.turned = measure
    host.client_input.on_chunks(requests)
    cluster.turn(1)
    while any(len(received[number]) < len(expected) for number in requests):
        while host.clients.has_work:
            cluster.turn(1)
        assert bystander("GET k:missing", 5) is None
        assert bystander("SET k:own 1", 50) == OK
        assert cluster.now_ns < 20 * 10**9
        for number in list(unsent):
            received[number] += cluster.received(1, number)
            del unsent[number]
            host.client_input.on_writable(number, True)
        cluster.turn(1)
        cluster.run(50)
    assert all(each == expected for each in received.values())
    return peak


BULK = resp.bulk(VALUE)
UNREPEATABLE = {
    "write": ([("GETEX", "k:large", "PERSIST")], BULK),
    "set-get": ([("SET", "k:large", "other", "NX", "GET")], BULK),
    "element": ([("LMOVE", "k:list", "k:list", "LEFT", "RIGHT")], BULK),
    "read-among-writes": ([("GET", "k:large"), ("SET", "k:small", 1)], BULK + resp.OK),
    "transaction": ([("MULTI",), ("GET", "k:large"), ("EXEC",)], resp.OK + b"+QUEUED\r\n*1\r\n" + BULK),
    "script": ([("EVAL", "return redis.call('GET', KEYS[1])", 1, "k:large")], BULK),
}


def with_large_values(options, **bounds):
    cluster = with_keyspace(options, **bounds)
    assert Client(cluster).pipeline(["SET", "k:large", VALUE], ["RPUSH", "k:list", VALUE], "GET k:none") == [
        OK,
        1,
        None,
    ]
    return cluster


@pytest.mark.ci_cases(
    "REPLICAS 1 NODES 1-write",
    "REPLICAS 1 NODES 1-element",
    "REPLICAS 1 NODES 1-transaction",
    "REPLICAS 1 NODES 3-set-get",
    "REPLICAS 1 NODES 3-element",
    "REPLICAS 1 NODES 3-script",
    "SHARDS 4 REPLICAS 1 NODES 1-read-among-writes",
)
@pytest.mark.parametrize(
    ("options", "kind"),
    [
        *product(["REPLICAS 1 NODES 1", "REPLICAS 1 NODES 3"], UNREPEATABLE),
        ("SHARDS 4 REPLICAS 1 NODES 1", "read-among-writes"),
    ],
)
def test_replies_that_cannot_be_repeated_slow_their_senders(options, kind):
    cluster = with_large_values(options, request_memory_bytes=MIB)
    commands, reply = UNREPEATABLE[kind]
    is_gateway = options.endswith("3")  # It learns the sizes from each connection's first reply.
    requests = {cluster.connect(1): b"".join(map(encode, commands)) * 5 for _ in range(12)}
    assert read_slowly(cluster, requests, reply * 5) <= (3 * MIB if is_gateway else 2 * MIB)


def test_single_writes_with_large_replies_take_turns():
    cluster = with_large_values("REPLICAS 1 NODES 1", request_memory_bytes=MIB)
    requests = {cluster.connect(1): encode(("GETEX", "k:large", "PERSIST")) for _ in range(24)}
    assert read_slowly(cluster, requests, BULK) <= 2 * MIB


def test_small_replies_from_a_large_key_keep_their_batches_and_pass_a_full_node():
    cluster = with_keyspace("REPLICAS 1 NODES 1", request_memory_bytes=8 * MIB)
    client, host = Client(cluster), cluster.hosts[1]
    assert client(["RPUSH", "k:list", *[b"e" * 100] * 3000]) == 3000
    batches = host.metrics.batches
    assert client.pipeline(*["LPOP k:list"] * 500) == [b"e" * 100] * 500
    assert host.metrics.batches - batches <= 3
    host.clients.output_room.on_measured({0: 9 * MIB})
    assert client("LPOP k:list", 20) == b"e" * 100
    assert Client(cluster)(["EVAL", "return 1", 0], 20) == 1


def test_scripts_wait_while_replies_far_exceed_the_account():
    cluster = started(1, bounds=NodeLimits(request_memory_bytes=MIB))
    client, room = Client(cluster), cluster.hosts[1].clients.output_room
    assert client(["EVAL", "return 1", 0]) == 1
    room.on_measured({-1: 2 * MIB, -2: 2 * MIB})
    assert client.pipeline(["EVAL", "return 1", 0], within_ms=100) == []
    assert Client(cluster).pipeline("SET a 1", "GET a", within_ms=20) == [OK, b"1"]
    room.on_measured({})
    cluster.turn(1)
    assert client.receive(within_ms=20) == [1]


def test_memory_of_a_running_script_is_counted():
    cluster = started(1)
    memory, client = cluster.hosts[1].context.memory, Client(cluster)
    client.send(["EVAL", "local held = string.rep('x', 2^23) while true do end", 0])
    cluster.run(3)
    assert memory.share(Use.REPLIES) <= memory.limit_bytes - 8 * MIB
    assert Client(cluster)("SCRIPT KILL") == OK
    assert "killed" in client.receive()[0]
    assert memory.share(Use.REPLIES) == memory.limit_bytes


@pytest.mark.parametrize("name", ["GET", "GETEX"])
def test_proxied_requests_wait_for_a_full_link_beyond_their_deadline(name):
    cluster = with_keyspace("REPLICAS 1 NODES 3", forwarded_bytes=MIB, request_deadline_ns=10**9)
    assert Client(cluster)([b"SET", "k:large", VALUE]) == OK
    readers, bystander = [Client(cluster) for _ in range(8)], Client(cluster)
    server = cluster.hosts[3]
    server.context.flow.open(1, lambda _: None)
    link = server.context.flow.links[1]
    link.queued_bytes += MIB
    chunks = {each.connection: encode((name, "k:large")) for each in readers}
    cluster.hosts[1].client_input.on_chunks(chunks | {bystander.connection: encode(("GET", "k:missing"))})
    cluster.turn(1)
    assert bystander.receive(within_ms=20) == [None]
    cluster.run(2000)
    assert not any(cluster.received(1, each.connection) for each in readers)
    link.queued_bytes -= MIB
    assert [each.receive(within_ms=500) for each in readers] == [[VALUE]] * 8
