"""Malformed or false peer messages are dropped or rejected, and the cluster keeps working."""

from typing import Any, cast

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.formats.errors import FrameError
from comity.formats.handshake import HELLO_KIND, Hello, decode_hello
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages.core import (
    KIND_CORE,
    KIND_DIRTY_KEYS_REQUEST,
    KIND_FORWARD,
    KIND_RELAY,
    DirtyKeysRequest,
    Forward,
    Relay,
    encode,
)
from comity.node.runtime.turn import Job, Turn
from comity.protocols.chain import messages as chain
from comity.protocols.primary_backup import messages as primary_backup
from comity.protocols.raft import messages as raft
from comity.protocols.raft.core import RaftCore
from comity.protocols.raft.messages import Append, Entry, InstallSnapshot, SnapshotReply
from comity.replica import EntryKind, Member, Members
from comity.replica.logged.snapshots import MAX_STAGING_CHUNKS, MAX_WINDOW_CHUNKS, REJECTED_PAUSE_NS
from comity.replica.members import encode_members
from comity.store.payloads.batches import encode_batch


def test_handshake_with_invalid_utf8_is_rejected() -> None:
    hello = msgspec.msgpack.encode(Hello(cluster="name", node=2, incarnation=1))
    with pytest.raises(FrameError, match="cannot be read"):
        decode_hello([(0, HELLO_KIND, hello.replace(b"name", b"\xff\xfe\xff\xfe"))])


def test_membership_entry_with_invalid_utf8_does_not_crash_the_node() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    host = cluster.hosts[leader % 3 + 1]
    members = Members(voters=(1, 2), known=(Member(1, "name"), Member(2, "name")))
    payload = encode_members(members).replace(b"name", b"\xff\xfe\xff\xfe")
    term = host.default.core.status()["term"]
    append = Append(term, 0, 0, 0, [Entry(term, int(EntryKind.MEMBERS), payload)])
    host.peer_input.on_frame(leader, [(0, KIND_CORE, host.default.protocol.codec.encode(append))])
    host.turn()
    host.check()


def test_snapshot_transfer_pauses_for_a_slow_disk_and_resumes() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    host = cluster.hosts[leader % 3 + 1]
    core, codec = cast("RaftCore", host.default.core), host.default.protocol.codec
    jobs: list[Job] = []

    def offer(first: int, count: int) -> list[bytes]:
        """Send snapshot chunks without waiting for replies, and return the cursors that were acknowledged."""
        cursors = []
        term = core.elections.term
        for number in range(first, first + count):
            cursor, next_cursor = b"%d" % number if number else b"", b"%d" % (number + 1)
            chunk = InstallSnapshot(term, 1000, term, b"", cursor, next_cursor, b"\x90" * 10)
            host.peer_input.on_frame(leader, [(0, KIND_CORE, codec.encode(chunk))])
            cursors += acknowledged_cursors(host.turn())
        return cursors

    def acknowledged_cursors(turn: Turn) -> list[bytes]:
        jobs.extend(turn.jobs)
        bodies = [body for _, envelopes in turn.frames for _, _, body in envelopes]
        return [each.cursor for body in bodies if isinstance(each := codec.decode(body), SnapshotReply)]

    assert offer(0, 1000) == [b"%d" % number for number in range(1, MAX_STAGING_CHUNKS)]
    following = MAX_STAGING_CHUNKS + MAX_WINDOW_CHUNKS  # One window may have been under way.
    assert offer(following, 10) == []
    assert core.incoming.chunks_being_staged == following
    cursors_seen = []
    while core.incoming.chunks_being_staged:
        host.on_job_done(jobs[-1].number)
        cursors_seen += acknowledged_cursors(host.turn())
        assert bool(cursors_seen) == (core.incoming.chunks_being_staged < MAX_STAGING_CHUNKS)
    assert cursors_seen == [b"%d" % following]
    assert offer(following, 2) == [b"%d" % (following + 1), b"%d" % (following + 2)]


def test_unreadable_snapshot_is_rejected_and_the_node_keeps_serving() -> None:
    cluster = Cluster(3, bounds=NodeLimits(log_bytes=1000, segment_bytes=1000, flush_bytes=1000))
    leader = cluster.elect()
    late = leader % 3 + 1
    host = cluster.hosts[late]
    core, codec = cast("RaftCore", host.default.core), host.default.protocol.codec
    for next_cursor in (b"next", b""):
        term = core.elections.term
        chunk = InstallSnapshot(term, 1000, term, b"", b"", next_cursor, b"\x09 of the future")
        host.peer_input.on_frame(leader, [(0, KIND_CORE, codec.encode(chunk))])
        cluster.turn(late)
        (note,) = [fields for node, event, fields in cluster.notes if event == "snapshot refused"]
        cluster.notes.clear()
        assert "has version 9" in str(note["reason"])
        assert host.fatal is None
        assert not core.incoming.installing
        cluster.run(REJECTED_PAUSE_NS // 1_000_000 + 1)
    assert cluster.call(late, ("SET", "k", "v")) == b"+OK\r\n"


def test_forwarded_batch_with_a_forged_incarnation_does_not_block_its_origin() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    faulty, other = (node for node in cluster.hosts if node != leader)
    forged = encode_batch(other, 1 << 62, 1, 0, 2, [[b"SET", b"k", b"lie"]])
    cluster.hosts[leader].peer_input.on_frame(faulty, [(0, KIND_FORWARD, encode(Forward([forged])))])
    cluster.turn(leader)
    cluster.run(10)
    for node in (other, faulty):
        assert cluster.call(node, ("SET", "k", node), ("GET", "k")) == b"+OK\r\n$1\r\n%d\r\n" % node


@pytest.mark.parametrize("previous_index", [0, 1])
def test_replica_that_is_asked_to_discard_committed_entries_stops_and_keeps_them(previous_index: int) -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    assert cluster.call(leader, ("SET", "k", "v")) == b"+OK\r\n"
    faulty, other = (node for node in cluster.hosts if node != leader)
    host = cluster.hosts[other]
    term = host.default.core.status()["term"] + 1
    forged = Append(term, 1, term, 0, []) if previous_index else Append(term, 0, 0, 0, [Entry(term, 0, b"")])
    last = cast("RaftCore", host.default.core).log.last
    host.peer_input.on_frame(faulty, [(0, KIND_CORE, host.default.protocol.codec.encode(forged))])
    assert "committed" in host.peers.last_contradiction
    assert f"node {faulty} contradicts entries that this node has committed" in (host.fatal or "")
    cluster.turn(other)
    cluster.kill(other)
    cluster.start(other)
    assert cast("RaftCore", cluster.hosts[other].default.core).log.last == last
    cluster.run(3000)
    for node in cluster.hosts:
        assert cluster.call(node, ("GET", "k"), ("SET", "k", "v")) == b"$1\r\nv\r\n+OK\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["raft", "chain", "primary-backup"])
def test_follower_that_falsely_acknowledged_entries_is_sent_them_again(kind: str) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", kind), within_ms=3000) == b"+OK\r\n"
    assert cluster.call(1, ("SET", "k:a", 1), within_ms=3000) == b"+OK\r\n"
    cluster.run(300)
    group = cluster.hosts[1].router.by_name[b"k"]
    leader = group.core.leader
    follower = leader % 3 + 1
    cluster.cut.add((leader, follower))
    cluster.call(leader, ("SET", "k:a", 2))
    core: Any = cluster.hosts[leader].router.by_name[b"k"].core
    last = core.log.last
    term = core.followers.term
    claim = {
        "raft": raft.AppendReply(term, last),
        "chain": chain.AppendReply(term, last, 0),
        "primary-backup": primary_backup.AppendReply(term, last),
    }[kind]
    body = group.protocol.codec.encode(claim)
    cluster.hosts[leader].peer_input.on_frame(follower, [(group.number, KIND_CORE, body)])
    cluster.turn(leader)
    cluster.cut.clear()
    cluster.run(3000)
    for node in cluster.hosts:
        assert cluster.call(node, ("SET", "k:a", 3), ("GET", "k:a"), within_ms=2000) == b"+OK\r\n$1\r\n3\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "commands",
    [
        [],
        [[b"NOPE", b"o:1"]],
        [[b"SET", b"o:1", b"a"], [b"NOPE"]],
        [[b"COMITY.TAKE"]],
        [[b"KEYS"]],
        [[b"ACL", b"SETUSER", b"somebody"]],
    ],
)
@pytest.mark.parametrize("kind", ["raft", "gossip"])
def test_migration_import_with_invalid_commands_is_rejected(kind: str, commands: list[list[bytes]]) -> None:
    cluster, number = _with_keyspace(kind)
    host = cluster.hosts[1]
    before = host.context.metrics.peer_messages_refused
    relay = Relay(1 << 40, 1, 2, "eventual", b"", commands, importing=True)
    host.peer_input.on_frame(2, [(number, KIND_RELAY, encode(relay))])
    cluster.turn(1)
    assert host.context.metrics.peer_messages_refused == before + 1
    assert cluster.call(1, ("SET", "o:1", "b"), within_ms=500) == b"+OK\r\n"


@pytest.mark.slow
def test_dirty_keys_request_without_a_migration_starts_no_tracking() -> None:
    cluster, number = _with_keyspace("gossip")
    host = cluster.hosts[1]
    host.peer_input.on_frame(2, [(number, KIND_DIRTY_KEYS_REQUEST, encode(DirtyKeysRequest(7, 1, 0)))])
    cluster.turn(1)
    assert cluster.call(1, ("SET", "o:1", "b"), within_ms=500) == b"+OK\r\n"
    assert host.router.replicas[number].machine.written_keys is None


def _with_keyspace(kind: str) -> tuple[Cluster, int]:
    """Return a cluster with a keyspace `o`, and the group ID of that keyspace."""
    cluster = Cluster(3)
    cluster.elect()
    args = ("KEYSPACE", "CREATE", "o", "REPLICATION", kind)
    assert cluster.call(1, args, within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    return cluster, cluster.hosts[1].metadata_group.catalogue.keyspaces["o"].number
