"""Pipelines in which one command could let later ones bypass a check, or that request expensive work."""

import base64
import json

import msgspec
import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.replica import Committed, EntryKind
from comity.store import encode_batch, encode_proposal, execution
from comity.store.machine import state_machine

DAYS_NS = 86_400 * 1_000_000_000


def test_client_subcommands_after_client_once_are_handled_locally() -> None:
    cluster = Cluster(1)
    cluster.elect()
    subcommands = (("ID",), ("SETNAME", "bob"), ("GETNAME",), ("ID",))
    got = cluster.call(
        1, ("CLIENT", "ONCE", "u", "1", "SET", "a", 1), *[("CLIENT", *args) for args in subcommands]
    )
    assert got == b"+OK\r\n:1\r\n+OK\r\n$3\r\nbob\r\n:1\r\n"


def test_client_cannot_send_the_internal_catalogue_command_through_client_once() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    command, version = ("CLIENT", "ONCE", "evil"), cluster.hosts[leader].metadata_group.version
    forged = [(*command, number + 2, "COMITY.CATALOGUE", number, "0") for number in range(6)]
    got = cluster.call(leader, (*command, 1, "SET", "a", 1), *forged)
    assert got.startswith(b"+OK\r\n-ERR unknown command 'COMITY.CATALOGUE'")
    assert cluster.hosts[leader].metadata_group.version == version


def test_pipelined_keys_commands_do_not_starve_other_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(1)
    cluster.elect()
    monkeypatch.setattr(state_machine, "REPLY_BYTES_PER_SCANNED_KEY", 1 << 20)
    monkeypatch.setattr(execution, "REPLY_BYTES_PER_SCANNED_KEY", 1 << 20)
    assert cluster.call(1, ("MSET", *"a1b2c3d4e5")) == b"+OK\r\n"
    host, connection = cluster.hosts[1], cluster.connect(1)
    host.client_input.on_data(connection, encode(("KEYS", "x")) * 10)
    cluster.turn(1)
    assert len(host.clients.connections[connection].queue) == 8
    other = cluster.connect(1)
    host.client_input.on_data(other, encode(("PING",)))
    assert host.turn().replies == [(other, b"+PONG\r\n")]
    cluster.run(100)
    assert cluster.received(1, connection) == b"*0\r\n" * 10


def test_applying_entries_with_keys_commands_yields_between_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(1)
    cluster.elect()
    assert cluster.call(1, ("SET", "a", 1)) == b"+OK\r\n"
    monkeypatch.setattr(state_machine, "REPLY_BYTES_PER_SCANNED_KEY", 1 << 20)
    monkeypatch.setattr(execution, "REPLY_BYTES_PER_SCANNED_KEY", 1 << 20)
    log, incarnation = cluster.hosts[1].default, cluster.hosts[1].incarnation
    first, done = log.machine.applied + 1, log.machine.last_sequence(1, incarnation)
    for number in range(3):
        commands = [[b"SET", b"a", b"1"], [b"KEYS", b"x"], [b"GET", b"a"]]
        batch = encode_batch(1, incarnation, done + number + 1, done + number, 2, commands)
        entry = Committed(first + number, 1, EntryKind.COMMAND, encode_proposal(cluster.wall_ms, [batch]))
        log.commit([entry])
    assert log.apply(cluster.now_ns, 64 << 10)
    assert len(log.committed_entries) == 2


def test_client_once_rejects_keys_command() -> None:
    cluster = Cluster(1)
    cluster.elect()
    assert b"CLIENT ONCE cannot store a reply" in cluster.call(1, ("CLIENT", "ONCE", "u", "1", "KEYS", "x"))


def test_input_queued_behind_comity_at_counts_as_buffered_bytes() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    host = cluster.hosts[leader]
    cluster.cut |= {(leader, node) for node in (1, 2, 3)} | {(node, leader) for node in (1, 2, 3)}
    connection = cluster.connect(leader)
    host.client_input.on_data(connection, encode(("COMITY.AT", "linearizable", "GET", "a")) * 3)
    waiting = host.clients.connections[connection]
    before = waiting.buffered_bytes
    host.client_input.on_data(connection, encode(("SET", "key", b"x" * 100_000)))
    assert waiting.buffered_bytes > before + 100_000


def test_session_token_from_the_future_does_not_expire_values() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "q", "REPLICATION", "quorum"), within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    found = json.loads(cluster.call(1, ("KEYSPACE", "INFO", "q")).split(b"\r\n", 1)[1])
    ahead = (cluster.wall_ms * 1_000_000 + 6 * DAYS_NS).to_bytes(8, "big")
    token = base64.urlsafe_b64encode(msgspec.msgpack.encode({found["number"]: ahead}))
    replies = cluster.call(
        1, ("COMITY.SESSION", token), ("COMITY.CONSISTENCY", "session"), ("SET", "q:a", 1), within_ms=500
    )
    assert replies == b"+OK\r\n" * 3
    for node in (1, 2, 3):
        got = cluster.call(node, ("SET", "q:b", node, "EX", 3600), ("GET", "q:b"), within_ms=500)
        assert got == b"+OK\r\n$1\r\n%d\r\n" % node


@pytest.mark.parametrize("args", [("COMMAND", "DOCS"), ("COMMAND", "INFO"), ("CONFIG", "GET")])
def test_commands_that_take_names_reject_over_1000(args: tuple[str, ...]) -> None:
    cluster = Cluster(1)
    cluster.elect()
    assert b"accepts at most" in cluster.call(1, (*args, *["client"] * 1001))
