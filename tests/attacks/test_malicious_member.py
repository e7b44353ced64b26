"""A malicious member that has the cluster key and sends messages that no correct node would send."""

import json
import socket
from pathlib import Path
from typing import Any

import pytest
from tests.support.real_nodes import NodeProcess, running_cluster
from tests.support.waiting import until

from comity.formats.frames import FrameParser, encode_frame
from comity.formats.handshake import (
    DIALLER,
    MAX_HANDSHAKE_BYTES,
    Hello,
    decode_challenge,
    decode_proof,
    encode_hello,
    encode_proof,
    prove,
)
from comity.formats.versions import SUPPORTED
from comity.keyspaces.catalogue import FIRST_GROUP_ID
from comity.node.runtime.messages.core import KIND_CORE, KIND_FORWARD, Forward, encode
from comity.protocols.primary_backup import messages as primary_backup
from comity.protocols.primary_backup.terms import MAX_EPOCH, make_term
from comity.protocols.raft import messages as raft
from comity.store.payloads.batches import encode_batch

pytestmark = pytest.mark.slow

KEY = "0123456789abcdef0123456789abcdef"
FAR = (1 << 63) - 1


class MaliciousPeer:
    """A peer connection that impersonates a killed node."""

    def __init__(self, node: NodeProcess, receiver: NodeProcess) -> None:
        identity = json.loads((node.data / "identity.json").read_text())
        hello = Hello(
            cluster="comity",
            node=node.number,
            incarnation=1000,
            peer=f"127.0.0.1:{node.peer}",
            directory=identity["name"],
            nonce=b"n" * 16,
            formats=SUPPORTED,
            progress=1 << 40,  # With less than the node has announced, it would be refused as an old copy.
        )
        self.socket = socket.create_connection(("127.0.0.1", receiver.peer), 10)
        self.parser = FrameParser(MAX_HANDSHAKE_BYTES)
        self.socket.sendall(encode_hello(hello))
        challenge = decode_challenge(self._frame())
        self.socket.sendall(encode_proof(prove(KEY.encode(), DIALLER, hello, challenge)))
        assert decode_proof(self._frame())

    def _frame(self) -> Any:
        while not (frames := self.parser.feed(self.socket.recv(1 << 16))):
            pass
        return frames[0]

    def send(self, group: int, kind: int, body: bytes) -> None:
        self.socket.sendall(encode_frame([(group, kind, body)]))


def test_extreme_terms_and_incarnations_from_member_do_not_block_writes(tmp_path: Path) -> None:
    (tmp_path / "key").write_text(KEY)
    with running_cluster(tmp_path, 3, cluster_key_file=tmp_path / "key") as nodes:
        assert nodes.change("KEYSPACE", "CREATE", "p", "REPLICATION", "primary-backup") == b"OK"
        for node in nodes.all:
            until("a keyspace", lambda node=node: node.call("SET", "p:k", "v") == b"OK")  # type: ignore[misc]
        victim = nodes.follower()
        honest = [node for node in nodes.all if node is not victim]
        victim.kill()
        for node in honest:
            attacker = MaliciousPeer(victim, node)
            for message in (
                raft.HeartbeatReply(FAR, 1, 1),
                raft.PreVoteReply(FAR, 1, False),
                raft.RequestVote(FAR, FAR, FAR, transfer=True),
            ):
                attacker.send(0, KIND_CORE, raft.CODEC.encode(message))
            fenced = primary_backup.Fenced(make_term(MAX_EPOCH, 1))
            attacker.send(FIRST_GROUP_ID, KIND_CORE, primary_backup.CODEC.encode(fenced))
            for other in honest:
                batch = encode_batch(other.number, FAR, 1, 0, 2, [[b"SET", b"k", b"a lie"]])
                attacker.send(0, KIND_FORWARD, encode(Forward([batch])))

        def assert_writable(attempt: str) -> None:
            for node in honest:
                for key in ("k", "p:k"):
                    value = f"{attempt} {node.number}"
                    until(f"{key} at node {node.number}", lambda: node.call("SET", key, value) == b"OK")  # noqa: B023
                    assert node.call("GET", key) == value.encode()

        assert_writable("before the restart")
        for node in honest:
            node.kill()
        for node in honest:
            node.start()
        for node in honest:
            node.ready()
        assert_writable("after the restart")
