"""Reads for several groups on the same nodes share one message, and survive whatever happens to it."""

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.formats.resp import bulk
from comity.node.groups import relay_queues
from comity.node.groups.log.reads import ReadPipeline
from comity.node.runtime.messages.batched_read import KIND_BATCHED_READ, KIND_BATCHED_READ_REPLIES
from comity.node.runtime.messages.core import KIND_CORE, KIND_RELAY
from comity.node.runtime.turn import Envelope, Turn

pytestmark = pytest.mark.slow

PROXY, TARGET = 1, 2
KEYS = [f"{keyspace}:{number}" for keyspace in "op" for number in range(4)]
VALUES = [bulk(key.encode()) for key in KEYS]


class Readers(Cluster):
    """Four nodes, of which the last three replicate two keyspaces. The first has a client for each key."""

    def __init__(self) -> None:
        self.holds = lambda peer, group, kind: False
        self.held: list[Envelope] = []
        self.requests: list[tuple[int, int]] = []
        super().__init__(4)
        self.elect()
        for name in "op":
            assert self.ask("KEYSPACE", "CREATE", name, "NODES", "2,3,4", "SHARDS", 2) == b"+OK\r\n"
        self.run(1200)
        for key in KEYS:
            assert self.ask("SET", key, key) == b"+OK\r\n"
        self.readers = [self.connect(PROXY) for _ in KEYS]

    def ask(self, *command: str | int) -> bytes:
        return self.call(PROXY, command, within_ms=4000)

    def turned(self, node: int, turn: Turn) -> None:
        for peer, envelopes in turn.frames:
            self.requests += [
                (peer, kind) for _, kind, _ in envelopes if kind in (KIND_RELAY, KIND_BATCHED_READ)
            ]
            self.held += [each for each in envelopes if self.holds(peer, *each[:2])]
            envelopes[:] = [each for each in envelopes if not self.holds(peer, *each[:2])]

    def read(self, ms: int = 20) -> list[bytes]:
        self.requests.clear()
        commands = [encode(("GET", key)) for key in KEYS]
        self.hosts[PROXY].client_input.on_chunks(dict(zip(self.readers, commands, strict=True)))
        self.turn(PROXY)
        return self.outputs(ms)

    def outputs(self, ms: int) -> list[bytes]:
        self.run(ms)
        return [self.received(PROXY, client) for client in self.readers]


def test_one_message_brings_replies_and_tokens() -> None:
    cluster = Readers()
    assert cluster.read() == VALUES
    assert cluster.requests == [(TARGET, KIND_BATCHED_READ)]
    connections = cluster.hosts[PROXY].clients.connections
    assert all(any(connections[client].session.tokens.values()) for client in cluster.readers)


@pytest.mark.parametrize("fault", ["none", "kill", "requeue"])
def test_lost_batched_read_is_replaced_and_keeps_the_order(fault: str) -> None:
    cluster = Readers()
    cluster.holds = lambda peer, group, kind: kind == KIND_BATCHED_READ_REPLIES
    assert not any(cluster.read())
    cluster.send(PROXY, cluster.readers[0], ("SET", KEYS[0], "new"))
    if fault == "kill":
        cluster.kill(TARGET)
    elif fault == "requeue":
        for proxy in cluster.hosts[PROXY].router.proxies.values():
            proxy.requeue_unsent()
        cluster.hosts[PROXY].peer_input.on_frame(TARGET, cluster.held)
        cluster.turn(PROXY)
    assert cluster.outputs(3000 if fault == "kill" else 100) == [VALUES[0] + b"+OK\r\n", *VALUES[1:]]
    assert all(
        each.idle and not each.pool.unanswered for each in cluster.hosts[PROXY].router.proxies.values()
    )


def test_late_replies_do_not_answer_the_next_batched_read() -> None:
    cluster = Readers()
    cluster.holds = lambda peer, group, kind: kind == KIND_BATCHED_READ_REPLIES
    assert cluster.read(1200) == VALUES
    cluster.ask("SET", KEYS[0], "new")
    assert not any(cluster.read())
    cluster.hosts[PROXY].peer_input.on_frame(TARGET, cluster.held)
    cluster.turn(PROXY)
    assert cluster.outputs(1) == [bulk(b"new"), *VALUES[1:]]


def test_replica_that_has_missed_writes_returns_nothing_stale() -> None:
    cluster = Readers()
    cluster.holds = lambda peer, group, kind: (peer, kind) == (TARGET, KIND_CORE)
    cluster.run(3000)
    for key in KEYS:
        assert cluster.call(3, ("SET", key, "new"), within_ms=4000) == b"+OK\r\n"
    early = cluster.read()
    assert cluster.requests[0] == (TARGET, KIND_BATCHED_READ)
    cluster.holds = lambda peer, group, kind: False
    assert list(map(bytes.__add__, early, cluster.outputs(1500))) == [bulk(b"new")] * len(KEYS)


@pytest.mark.parametrize("size", [300_000, 5_000_000])
def test_errors_and_large_replies_travel_outside_the_batched_read(size: int, monkeypatch) -> None:
    monkeypatch.setattr(relay_queues, "BATCHING_PAUSE_NS", 0)
    monkeypatch.setattr(relay_queues, "MIN_BUSY_COMMANDS", 1)
    cluster = Readers()
    cluster.ask("SET", KEYS[0], "x" * size)
    cluster.ask("DEL", KEYS[-1])
    cluster.ask("LPUSH", KEYS[-1], "x")
    *values, error = cluster.read(200)
    assert values == [bulk(b"x" * size), *VALUES[1:-1]]
    assert error.startswith(b"-WRONGTYPE")
    assert {kind for _, kind in cluster.requests} == {KIND_BATCHED_READ, KIND_RELAY}


def test_slow_log_has_each_command_also_after_the_traces_have_run_out() -> None:
    cluster = Readers()
    cluster.ask("CONFIG", "SET", "slowlog-log-slower-than", 0)
    for _ in range(6):
        assert cluster.read() == VALUES
    entries = [each for each in cluster.hosts[PROXY].clients.monitor.slow_log if each.words[0] == b"GET"]
    assert sorted(each.words[1].decode() for each in entries) == sorted(KEYS * 6)
    assert len({each.number for each in entries}) == len(entries)


def test_stalled_group_stays_out_of_later_batched_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, submit = Readers(), ReadPipeline.submit
    monkeypatch.setattr(
        ReadPipeline, "submit", lambda reads, run: run.commands[0][-1][:2] == b"o:" or submit(reads, run)
    )
    healthy = [b""] * 4 + VALUES[4:]
    assert cluster.read(100) == healthy
    cluster.run(1000)
    cluster.readers = [cluster.connect(PROXY) for _ in KEYS]
    assert cluster.read() == healthy
    assert (TARGET, KIND_BATCHED_READ) in cluster.requests


@pytest.mark.parametrize("change", ["SHARDS 3", "REPLICATION chain", "NODES 1,2,3"])
def test_reads_are_fresh_after_transactions_expiry_and_migration(
    change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_queues, "BATCHING_PAUSE_NS", 0)
    cluster, batched_reads = Readers(), 0
    writer = cluster.connect(3)
    for step in range(30):
        if step == 5:
            cluster.send(4, cluster.connect(4), ("KEYSPACE", "ALTER", "o", *change.split()))
        cluster.send(3, writer, ("MSET", *[word for key in KEYS for word in (key, step)]))
        if expires := step % 3 == 0:
            cluster.send(3, writer, ("PEXPIRE", KEYS[-1], 1))
        acknowledged = b""
        for _ in range(4000):
            cluster.run(1)
            if (acknowledged := acknowledged + cluster.received(3, writer)).count(b"\n") > expires:
                break
        cluster.run(15 * expires)
        replies = cluster.read()
        batched_reads += any(kind == KIND_BATCHED_READ for _, kind in cluster.requests)
        for _ in range(200):
            if not all(replies):
                replies = list(map(bytes.__add__, replies, cluster.outputs(20)))
        value = bulk(b"%d" % step)
        assert replies == [value] * 7 + [b"$-1\r\n" if expires else value]
    assert batched_reads > 5


def test_each_client_keeps_its_command_protocol_permissions_and_tracking() -> None:
    cluster = Readers()
    cluster.ask("ACL", "SETUSER", "narrow", "on", "nopass", "+@all", "~p:*")
    cluster.ask("DEL", *KEYS[2:4])
    setup = [(0, "AUTH narrow x"), (1, "HELLO 3"), (1, "CLIENT TRACKING ON"), (2, "HELLO 3")]
    for at, text in setup:
        cluster.send(PROXY, cluster.readers[at], tuple(text.split()))
    cluster.outputs(100)
    denied, tracked, *values = cluster.read()
    assert (TARGET, KIND_BATCHED_READ) in cluster.requests
    assert denied.startswith(b"-NOPERM")
    assert values == [b"_\r\n", b"$-1\r\n", *VALUES[4:]]
    assert tracked.startswith(VALUES[1] + b">2\r\n" + bulk(b"invalidate"))  # The node sees no changes.
    cluster.readers[1] = cluster.connect(PROXY)
    mixed = [encode((name, key)) for name in ("GET", "STRLEN") for key in KEYS[4:]]
    cluster.hosts[PROXY].client_input.on_chunks(dict(zip(cluster.readers, mixed, strict=True)))
    cluster.turn(PROXY)
    assert cluster.outputs(20) == VALUES[4:] + [b":3\r\n"] * 4


def test_different_commands_share_one_message() -> None:
    cluster = Readers()
    mixed = [encode((name, key)) for name in ("GET", "STRLEN") for key in KEYS[2:6]]
    cluster.requests.clear()
    cluster.hosts[PROXY].client_input.on_chunks(dict(zip(cluster.readers, mixed, strict=True)))
    cluster.turn(PROXY)
    assert cluster.outputs(20) == VALUES[2:6] + [b":3\r\n"] * 4
    assert cluster.requests == [(TARGET, KIND_BATCHED_READ)]
    assert b"cmdstat_strlen:calls=4," in cluster.call(TARGET, ("INFO", "commandstats"))
