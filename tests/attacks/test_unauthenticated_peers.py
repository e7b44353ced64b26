"""Unauthenticated peers that know the cluster name and impersonate its members."""

import socket
from collections.abc import Iterator
from contextlib import suppress

import msgspec
import pytest
from tests.attacks.latency_monitor import assert_unharmed
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster
from tests.support.waiting import until

from comity.formats.frames import encode_frame
from comity.node.runtime.messages.core import KIND_CORE
from comity.protocols import load

MAX_MEMORY_MB = 400
FAR = 1 << 62
FORGED_TERM = 1 << 40
"""A node would adopt this term from a member, and no election on a busy machine reaches it."""
VERSIONS = (1, 2)
"""Handshake versions. Version 1 had no authentication."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with running_cluster(tmp_path_factory.mktemp("strangers"), 3) as nodes:
        yield nodes


def forged_handshake(node: int, version: int) -> bytes:
    """Return a handshake that claims to come from `node`, followed by an empty proof if the version
    has one.
    """
    hello = msgspec.msgpack.encode([version, "comity", node, 1 << 40, "", "", "", b"n" * 16, b""])
    return encode_frame([(0, 255, hello)]) + (encode_frame([(0, 253, b"\xc4\x00")]) if version > 1 else b"")


def send(node: NodeProcess, *frames: bytes) -> None:
    """Send the frames to the node's peer port, and wait until it closes the connection or is silent
    for 3 s.
    """
    with socket.create_connection(("127.0.0.1", node.peer), 10) as link, suppress(OSError):
        for frame in frames:
            link.sendall(frame)
        link.settimeout(3)
        while link.recv(1 << 16):
            pass


def assert_serving(nodes: Nodes) -> None:
    for node in nodes.all:
        until("a write", lambda node=node: node.call("SET", "k", "v") == b"OK")  # type: ignore[misc]
        assert until("the status", node.status)["groups"]["default"]["term"] < FORGED_TERM


def forge(nodes: Nodes, number: int, message: object, protocol: str) -> None:
    """Send the message to every node, impersonating each of the other nodes."""
    body = load()[protocol].codec.encode(message)
    for node in nodes.all:
        for other in nodes.all:
            if other is not node:
                for version in VERSIONS:
                    send(
                        node,
                        forged_handshake(other.number, version),
                        encode_frame([(number, KIND_CORE, body)]),
                    )


@pytest.mark.parametrize("restarted", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_forged_huge_term_does_not_depose_leader(nodes: Nodes, restarted: bool) -> None:
    from comity.protocols.raft.messages import HeartbeatReply

    with assert_unharmed(nodes, MAX_MEMORY_MB):
        forge(nodes, 0, HeartbeatReply(FORGED_TERM, 1, 1), "raft")
        assert_serving(nodes)
    if not restarted:
        return
    for node in nodes.all:
        node.kill()
    for node in nodes.all:
        node.start()
    for node in nodes.all:
        node.ready()
    assert_serving(nodes)


def test_forged_fence_does_not_stop_primary(nodes: Nodes) -> None:
    from comity.keyspaces.catalogue import FIRST_GROUP_ID
    from comity.protocols.primary_backup.messages import Fenced

    assert nodes.change("KEYSPACE", "CREATE", "p", "REPLICATION", "primary-backup") == b"OK"
    until("the keyspace", lambda: nodes.all[0].call("SET", "p:k", "1") == b"OK")
    forge(nodes, FIRST_GROUP_ID, Fenced(FAR), "primary-backup")
    connection = nodes.all[0].connect()
    for _ in range(20):
        assert connection("SET", "p:k", "2") == b"OK"


def test_oversized_first_frame_is_not_buffered(nodes: Nodes) -> None:
    count = 61_000_000 // 5
    body = b"\xdd" + count.to_bytes(4, "big") + b"\x93\x00\x00\xc4\x00" * count
    from crc32c import crc32c

    frame = len(body).to_bytes(4, "big") + crc32c(body).to_bytes(4, "big") + body
    with assert_unharmed(nodes, MAX_MEMORY_MB):
        for node in nodes.all:
            send(node, frame)
            for version in VERSIONS:
                send(node, forged_handshake(9, version), frame)


def test_idle_unauthenticated_connections_do_not_block_member(nodes: Nodes) -> None:
    late = nodes.follower()
    late.kill()
    silent = [
        socket.create_connection(("127.0.0.1", node.peer))
        for node in nodes.all
        if node is not late
        for _ in range(200)
    ]
    late.start().ready()
    assert late.call("SET", "k", "v") == b"OK"
    for each in silent:
        each.close()
