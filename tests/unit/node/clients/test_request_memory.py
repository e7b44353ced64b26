"""At the limit on the memory of requests, large ones wait, none is lost, and small ones pass."""

from __future__ import annotations

from collections import defaultdict

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster, encode
from tests.support.uploads import Uploader, feed

from comity.formats import resp
from comity.node import NodeLimits
from comity.node.clients import input_room, manager, output_room
from comity.node.dispatch import client_input, link_room, scatter_gather
from comity.node.groups.log import reads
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
    host, readers = cluster.hosts[1], [cluster.connect(1) for _ in range(24 if keys == 1 else 10)]
    unsent, received, peak = defaultdict(int), defaultdict(bytes), 0

    def measure(node, turn):
        nonlocal peak
        for number, data in turn.replies:
            if node == 1 and number in readers:
                unsent[number] += len(data)
                host.client_input.on_writable(number, False)
        if node == 1:
            host.clients.output_room.on_measured(unsent)
            peak = max(peak, sum(unsent.values()))

    cluster.turned = measure
    host.client_input.on_chunks(dict.fromkeys(readers, encode(command) * 2))
    cluster.turn(1)
    while any(len(received[number]) < 2 * len(reply) for number in readers):
        while host.clients.has_work:
            cluster.turn(1)
        assert bystander("GET k:missing", 5) is None
        assert cluster.now_ns < 20 * 10**9
        for number in list(unsent):
            received[number] += cluster.received(1, number)
            del unsent[number]
            host.client_input.on_writable(number, True)
        cluster.turn(1)
        cluster.run(50)
    assert set(received.values()) == {reply * 2}
    assert peak <= MIB + 4 * len(reply)


def test_proxied_reads_wait_for_a_full_link_beyond_their_deadline():
    cluster = with_keyspace("REPLICAS 1 NODES 3", forwarded_bytes=MIB, request_deadline_ns=10**9)
    assert Client(cluster)([b"SET", "k:large", VALUE]) == OK
    readers, bystander = [Client(cluster) for _ in range(8)], Client(cluster)
    server = cluster.hosts[3]
    server.context.flow.open(1, lambda _: None)
    link = server.context.flow.links[1]
    link.queued_bytes += MIB
    chunks = {each.connection: encode(("GET", "k:large")) for each in readers}
    cluster.hosts[1].client_input.on_chunks(chunks | {bystander.connection: encode(("GET", "k:missing"))})
    cluster.turn(1)
    assert bystander.receive(within_ms=20) == [None]
    cluster.run(2000)
    assert not any(cluster.received(1, each.connection) for each in readers)
    link.queued_bytes -= MIB
    assert [each.receive(within_ms=500) for each in readers] == [[VALUE]] * 8
