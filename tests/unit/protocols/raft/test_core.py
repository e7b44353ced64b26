"""The Raft core's interface: illegal input, deadlines, limits, compaction and invariant checks."""

import itertools
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster, Packet, members_of, sent, with_logs

from comity.protocols.raft import RaftCore, RaftOptions
from comity.protocols.raft.elections import FOLLOWER, LEADER, PRE_CANDIDATE
from comity.protocols.raft.messages import (
    Append,
    AppendReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestPreVote,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from comity.protocols.raft.records import recover
from comity.replica import (
    NEVER,
    REASON_OVERLOADED,
    Accepted,
    Contradiction,
    CoreContext,
    InvariantBroken,
    Members,
    ReadAt,
    Recovered,
    Refused,
    SeededRng,
    SnapshotRead,
    TransferLeadership,
    UnusableRecord,
    decode_members,
)
from comity.replica.logged import REPLICATE, SNAPSHOT, Progress


def cluster_with_leader(voters: int = 3, options: RaftOptions | None = None) -> Cluster:
    cluster = Cluster(voters, options=options)
    cluster.elect(1)
    return cluster


# -- start


def test_lowest_voter_leads_new_group_after_bootstrap_delay() -> None:
    cluster = Cluster(3)
    assert cluster[1].deadline_ns == 20 * MS
    assert cluster.run_until_leader(25 * MS)
    assert cluster.leader() == 1
    cluster.check()


def test_staggered_start_elects_leader_without_full_timeout() -> None:
    cluster = Cluster(3)
    cluster.cut = set(itertools.permutations((1, 2, 3), 2))
    cluster.run(400 * MS)
    cluster.heal()
    assert cluster.run_until_leader(120 * MS)
    cluster.check()


def test_single_voter_leads_as_soon_as_its_vote_is_durable_and_sends_nothing() -> None:
    cluster = Cluster(1)
    cluster.sync(1)
    assert cluster.leader() == 1
    cluster.sync(1)
    assert cluster[1].log.commit == 1
    read = cluster.read(1)
    assert cluster.outcome(1, read) == ReadAt(1)
    assert not cluster.network
    cluster.run(5_000 * MS)
    assert cluster.leader() == 1
    cluster.check()


def test_node_without_members_waits_to_be_added() -> None:
    cluster = Cluster(1)
    cluster.add(9, members=Members(voters=()))
    cluster.run(5_000 * MS)
    assert cluster[9].elections.role is FOLLOWER
    assert cluster[9].elections.term == 0
    cluster.check()


def test_unreadable_membership_on_disk_raises() -> None:
    context = CoreContext(
        node=1,
        group="g",
        members=members_of([1]),
        stream=lambda label: SeededRng(1, label),
        note=lambda *args, **fields: None,
    )
    with pytest.raises(UnusableRecord, match="membership"):
        RaftCore(context, RaftOptions(), Recovered(applied=1, applied_term=1, members=b"\xc1"))


# -- what peers may send

LEGAL = [
    RequestVote(2, 1, 1),
    VoteReply(1, True),
    RequestPreVote(2, 1, 1),
    PreVoteReply(1, 2, True),
    Append(1, 1, 1, 1, [Entry(1, 0, b"")]),
    AppendReply(1, 1),
    Heartbeat(1, 1, 1),
    HeartbeatReply(1, 1, 1),
    InstallSnapshot(1, 9, 1, b"", b"", b"x", b""),
    SnapshotReply(1, 9, b""),
    ReadIndex(1, 1),
    ReadIndexReply(1, 1, 1),
    TimeoutNow(1),
]


@pytest.mark.parametrize("message", LEGAL, ids=lambda message: type(message).__name__)
@pytest.mark.parametrize("role", ["leader", "follower", "pre-candidate"])
def test_message_from_non_member_breaks_no_invariant(message: Any, role: str) -> None:
    cluster = cluster_with_leader()
    number = 1 if role == "leader" else 2
    if role == "pre-candidate":
        cluster.campaign(2)
    cluster.receive(number, 77, message)
    cluster.settle()
    cluster.check()


@pytest.mark.parametrize("message", [None, "x", 5, object, {"term": 9}], ids=str)
def test_non_raft_message_is_dropped_and_counted(message: Any) -> None:
    cluster = cluster_with_leader()
    cluster[2].receive(0, 1, message)
    assert cluster[2].dropped == {"not a message of raft": 1}
    assert cluster.notes[-1][1] == "raft.dropped"
    cluster.check()


@pytest.mark.parametrize("sender", [2, 0, -1])
def test_message_from_invalid_sender_is_dropped(sender: int) -> None:
    cluster = cluster_with_leader()
    cluster[2].receive(0, sender, Heartbeat(9, 0, 1))
    assert cluster[2].dropped == {"impossible sender": 1}
    assert cluster[2].elections.term == 1
    cluster.check()


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (Append(1, 0, 1, 0, []), "impossible previous entry"),
        (Append(1, 1, 0, 0, []), "impossible previous entry"),
        (Append(1, 1, 2, 0, []), "impossible previous entry"),
        (Append(1, 1, 1, 0, [Entry(2, 0, b"")]), "impossible terms of entries"),
        (Append(1, 1, 1, 0, [Entry(0, 0, b"")]), "impossible terms of entries"),
        (Append(3, 1, 2, 0, [Entry(1, 0, b"")]), "impossible terms of entries"),
        (Append(1, 1, 1, 0, [Entry(1, 2, b"\xc1")]), "unreadable membership"),
        (Append(1, 1, 1, 0, [Entry(1, 7, b"")]), "unknown kind of entry"),
        (InstallSnapshot(1, 9, 2, b"", b"", b"", b""), "impossible snapshot"),
        (InstallSnapshot(1, 9, 0, b"", b"", b"", b""), "impossible snapshot"),
        (InstallSnapshot(1, 0, 1, b"", b"", b"", b""), "impossible snapshot"),
        (InstallSnapshot(1, 9, 1, b"\xc1", b"", b"", b""), "unreadable membership"),
    ],
)
def test_malformed_leader_message_is_dropped(message: Any, reason: str) -> None:
    cluster = cluster_with_leader()
    before = cluster.log(2)
    cluster.receive(2, 1, message)
    assert cluster[2].dropped == {reason: 1}
    assert cluster.log(2) == before
    cluster.check()


@pytest.mark.parametrize(
    "message",
    [AppendReply(1, 99), AppendReply(1, 0, 99), HeartbeatReply(1, 99, 0), HeartbeatReply(1, 0, 99)],
)
def test_follower_reply_beyond_leader_log_is_dropped(message: Any) -> None:
    cluster = cluster_with_leader()
    cluster.receive(1, 2, message)
    assert cluster[1].dropped == {"beyond the log": 1}
    cluster.check()


def test_replies_from_non_members_are_dropped() -> None:
    cluster = cluster_with_leader()
    for message in (AppendReply(1, 1), HeartbeatReply(1, 0, 0), SnapshotReply(1, 1, b""), ReadIndex(1, 1)):
        cluster.receive(1, 9, message)
    assert cluster[1].dropped == {"not a member": 4}
    cluster.check()


indices = st.integers(0, 6)
terms = st.integers(0, 4)
members_payloads = st.sampled_from([b"", b"\xc1", b"\x94\x91\x01\x90\x90\x90"])
cursors = st.sampled_from([b"", b"n"])
any_message = st.one_of(
    st.builds(RequestVote, terms, indices, terms, st.booleans()),
    st.builds(VoteReply, terms, st.booleans()),
    st.builds(RequestPreVote, terms, indices, terms),
    st.builds(PreVoteReply, terms, terms, st.booleans()),
    st.builds(AppendReply, terms, indices, indices, indices, terms),
    st.builds(Heartbeat, terms, st.just(0), indices),
    st.builds(HeartbeatReply, terms, indices, indices),
    st.builds(InstallSnapshot, terms, indices, terms, members_payloads, cursors, cursors, st.just(b"")),
    st.builds(SnapshotReply, terms, indices, st.sampled_from([b"", b"n"])),
    st.builds(ReadIndex, terms, indices),
    st.builds(ReadIndexReply, terms, indices, st.just(0), st.booleans()),
    st.builds(TimeoutNow, terms),
    st.builds(
        Append,
        terms,
        indices,
        terms,
        st.just(0),
        st.lists(st.builds(Entry, terms, st.integers(0, 3), members_payloads), max_size=3),
    ),
)


@pytest.mark.slow
@given(
    st.sampled_from(["leader", "follower"]),
    st.lists(st.tuples(st.integers(0, 5), any_message), min_size=1, max_size=12),
)
def test_no_sequence_of_messages_raises_while_nothing_is_committed(
    role: str, messages: list[tuple[int, Any]]
) -> None:
    cluster = with_logs({1: [1], 2: [1], 3: [1]}, 1)
    core = cluster[1]
    if role == "leader":
        core.elections.become_candidate(0)
        core.persisted(0, core.disk.written)
        core.elections.become_leader(0)
    core.take(0)
    for sender, message in messages:
        core.receive(0, sender, message)
        core.check()
        core.take(0)
        core.check()
        if core.incoming.installing:
            return


def test_append_conflicting_with_committed_entry_raises_contradiction() -> None:
    for message in (Append(2, 1, 1, 0, [Entry(2, 0, b"other")]), Append(2, 2, 2, 0, [])):
        cluster = cluster_with_leader()
        cluster.propose(1, b"a")
        cluster.settle()
        with pytest.raises(Contradiction, match="committed") as caught:
            cluster.receive(2, 3, message)
        assert any("FOLLOWER" in event for event in caught.value.history)
        assert "last events of this replica" in str(caught.value)


# -- deadlines


def test_heartbeats_of_all_groups_align_to_same_interval() -> None:
    for began_ns in (3 * MS, 77 * MS, 199 * MS):
        cluster = Cluster(3)
        cluster.now_ns = began_ns
        cluster.elect(1)
        for _ in range(5):
            assert cluster[1].deadline_ns % (100 * MS) == 0
            cluster.now_ns = cluster[1].deadline_ns
            cluster.wake(1)
            cluster.settle()
        cluster.check()


def test_heartbeat_does_not_move_a_followers_deadline() -> None:
    cluster = cluster_with_leader()
    core = cluster[2]
    deadline_ns = core.deadline_ns
    for _ in range(4):
        cluster.now_ns += 100 * MS
        core.receive(cluster.now_ns, 1, Heartbeat(1, 1, 0))
        assert core.deadline_ns == deadline_ns
        assert not core.take(cluster.now_ns)
    cluster.now_ns = deadline_ns
    core.wake(cluster.now_ns)
    assert core.elections.role is FOLLOWER
    assert core.deadline_ns > deadline_ns
    cluster.check()


def test_early_timer_has_no_effect() -> None:
    cluster = cluster_with_leader()
    for number in (1, 2, 3):
        core = cluster[number]
        before = (core.deadline_ns, core.elections.role, core.elections.term)
        core.wake(cluster.now_ns)
        assert not core.take(cluster.now_ns)
        assert (core.deadline_ns, core.elections.role, core.elections.term) == before
    cluster.check()


def test_idle_leader_shares_one_heartbeat_object_and_writes_nothing() -> None:
    cluster = cluster_with_leader(5)
    cluster.now_ns = cluster[1].deadline_ns
    cluster[1].wake(cluster.now_ns)
    effects = cluster[1].take(cluster.now_ns)
    assert len({id(send.message) for send in effects.send}) == 1
    assert [send.peer for send in effects.send] == [2, 3, 4, 5]
    assert not effects.write
    assert not effects.send_durable
    cluster.check()


def test_paused_leader_does_not_step_down_before_reading_messages() -> None:
    cluster = cluster_with_leader()
    cluster.run(250 * MS)
    cluster.now_ns += 5_000 * MS
    cluster.wake(1)
    assert cluster[1].elections.role is LEADER
    cluster.settle()
    cluster.run(150 * MS)
    assert cluster[1].elections.role is LEADER
    cluster.check()


def test_paused_follower_campaigns_only_if_no_heartbeat_is_queued() -> None:
    cluster = cluster_with_leader()
    cluster.run(250 * MS)
    for heartbeat_queued in (True, False):
        cluster.now_ns += 5_000 * MS
        cluster.wake(2)
        assert cluster[2].elections.role is FOLLOWER
        if heartbeat_queued:
            cluster.receive(2, 1, Heartbeat(cluster[1].elections.term, 0, 0))
        cluster.now_ns = cluster[2].deadline_ns
        cluster.wake(2)
        assert (cluster[2].elections.role is FOLLOWER) == heartbeat_queued


# -- commit notices


def test_eager_commit_notifies_followers_immediately() -> None:
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    cluster.settle()
    assert [cluster[number].log.commit for number in (1, 2, 3)] == [2, 2, 2]
    cluster.check()


def test_lazy_commit_is_sent_with_next_append_or_after_delay() -> None:
    cluster = cluster_with_leader(3, RaftOptions(eager_commit=False))
    cluster.run(200 * MS)
    cluster.propose(1, b"a")
    cluster.settle()
    assert [cluster[number].log.commit for number in (1, 2, 3)] == [2, 1, 1]
    assert cluster[1].deadline_ns == cluster.now_ns + 2 * MS
    cluster.propose(1, b"b")
    cluster.settle()
    assert [cluster[number].log.commit for number in (1, 2, 3)] == [3, 2, 2]
    cluster.run(2 * MS)
    assert [cluster[number].log.commit for number in (1, 2, 3)] == [3, 3, 3]
    assert cluster[1].deadline_ns % (100 * MS) == 0
    cluster.check()


def test_read_index_reply_advances_follower_commit() -> None:
    cluster = cluster_with_leader(3, RaftOptions(eager_commit=False))
    cluster.propose(1, b"a")
    cluster.settle()
    assert cluster[2].log.commit == 1
    request = cluster.read(2)
    cluster.settle()
    assert cluster.outcome(2, request) == ReadAt(2)
    assert cluster[2].log.commit == 2
    cluster.check()


def test_late_reply_to_retried_read_index_request_is_accepted() -> None:
    cluster = cluster_with_leader()
    request = cluster.read(2)
    first = sent(cluster, ReadIndex, 2, 1)
    cluster.network.clear()
    cluster.now_ns = cluster[2].deadline_ns
    cluster.wake(2)
    later = cluster.read(2)
    assert sent(cluster, ReadIndex, 2, 1) == first, "the same batch under the same number"
    cluster.receive(2, 1, ReadIndexReply(1, first[0].number, 1))
    assert cluster.outcome(2, request) == ReadAt(1)
    assert cluster.outcome(2, later) is None
    cluster.settle()
    assert cluster.outcome(2, later) == ReadAt(1)
    cluster.check()


def test_read_index_timeout_grows_for_distant_leader() -> None:
    cluster = cluster_with_leader()
    first = cluster.read(2)
    cluster.network.clear()
    cluster.now_ns += 500 * MS
    cluster.wake(2)
    assert isinstance(cluster.outcome(2, first), Refused)
    second = cluster.read(2)
    (query,) = sent(cluster, ReadIndex, 2, 1)[-1:]
    cluster.now_ns += 700 * MS
    cluster[2].elections.leader_contact_ns = cluster.now_ns
    cluster.wake(2)
    assert cluster.outcome(2, second) is None, "twice the time"
    cluster.receive(2, 1, ReadIndexReply(1, query.number, 1))
    assert cluster.outcome(2, second) == ReadAt(1)
    assert cluster[2].read_index.timeout_ns == 1_400 * MS
    cluster.check()


# -- bounds


def test_proposals_are_rejected_above_uncommitted_bytes_limit() -> None:
    cluster = cluster_with_leader(3, RaftOptions(max_uncommitted_bytes=1000))
    accepted = cluster.propose(1, b"x" * 5000)
    assert isinstance(cluster.outcome(1, accepted), Accepted), (
        "the first proposal is accepted whatever its size"
    )
    refused = cluster.propose(1, b"y")
    outcome = cluster.outcome(1, refused)
    assert isinstance(outcome, Refused)
    assert outcome.reason == REASON_OVERLOADED
    cluster.settle()
    assert isinstance(cluster.outcome(1, cluster.propose(1, b"z")), Accepted)
    cluster.settle()
    assert cluster[1].log.uncommitted_bytes == 0
    cluster.check()


def test_new_leader_counts_inherited_uncommitted_bytes() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(2, 1), (3, 1)}
    cluster.propose(1, b"x" * 100)
    cluster.settle()
    cluster.crash(1)
    cluster.cut = set()
    for number in (2, 3):
        cluster[number].elections.leader_contact_ns = -(1 << 62)
    cluster.campaign(2)
    for _ in range(4):
        for packet in list(cluster.network):
            cluster.network.remove(packet)
            cluster.deliver(packet)
        for number in (2, 3):
            if cluster[2].elections.role is not LEADER:
                cluster.sync(number)
    assert cluster[2].elections.role is LEADER
    assert cluster[2].log.uncommitted_bytes > 100
    cluster.settle()
    assert cluster[2].log.uncommitted_bytes == 0
    cluster.check()


# -- compaction and snapshots


def snapshot_read(core: RaftCore, now_ns: int) -> SnapshotRead:
    """Return the core's only pending snapshot read request."""
    (request,) = core.take(now_ns).snapshot
    assert isinstance(request, SnapshotRead)
    return request


def committed(cluster: Cluster, entries: int, size: int = 100) -> None:
    for _ in range(entries):
        cluster.propose(1, b"x" * size)
        cluster.settle()


def test_compaction_retains_keep_log_bytes() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=500, max_log_bytes=100_000))
    committed(cluster, 20)
    cluster.flush(2)
    assert 500 <= cluster[2].log.size_bytes < 500 + 200
    cluster.check()


def test_leader_retains_entries_for_active_follower_up_to_max_log_bytes() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=1, max_log_bytes=5_000))
    cluster.cut = {(1, 3)}
    committed(cluster, 10)
    cluster.flush(1)
    assert cluster[1].log.base <= cluster[1].followers.progress[3].match
    committed(cluster, 60)
    cluster.flush(1)
    assert cluster[1].log.size_bytes <= 5_000
    assert cluster[1].log.base > cluster[1].followers.progress[3].match
    cluster.check()


def test_lagging_follower_gets_a_window_of_appends() -> None:
    cluster = cluster_with_leader(3)
    cluster.cut = {(1, 3)}
    committed(cluster, 40, 60_000)
    log, followers = cluster[1].log, cluster[1].followers
    send_append, inflight_counts = followers.send_append, []

    def recording_send(now_ns: int, peer: Progress, *arguments: Any) -> bool:
        if peer.node == 3 and peer.state is REPLICATE and peer.next <= log.commit:
            inflight_counts.append(len(peer.inflight))
        return send_append(now_ns, peer, *arguments)

    followers.send_append = recording_send  # type: ignore[assignment]
    cluster.cut = set()
    assert cluster.run(1000 * MS, lambda: followers.progress[3].match == log.last)
    assert inflight_counts[:3] == [0, 1, 2]


def test_leader_deposed_by_leaderless_term_is_reelected_quickly() -> None:
    cluster = cluster_with_leader(3)
    cluster[3].elections.campaign(cluster.now_ns, transfer=True)
    cluster[3].sync_role(cluster.now_ns)
    cluster.turn(3)
    cluster.sync(3)
    term = cluster[3].elections.term
    cluster.crash(3)
    cluster.network.clear()  # The other nodes never receive its vote requests.
    cluster.restart(3)
    assert cluster[1].elections.term < term
    assert cluster.run(RaftOptions().election_ns // 2, lambda: cluster[1].elections.term > term)
    cluster.settle()
    assert cluster.leader() == 1
    cluster.check()


def test_unresponsive_follower_does_not_block_compaction() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=1, max_log_bytes=1 << 20))
    cluster.crash(3)
    committed(cluster, 10)
    cluster.run(2_000 * MS)
    cluster.flush(1)
    assert cluster[1].log.base > cluster[1].followers.progress[3].match
    cluster.check()


def test_compaction_index_advances_only_once_base_record_is_durable() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=1))
    committed(cluster, 10)
    cluster.flush(2)
    core = cluster[2]
    assert core.log.base > 0
    assert core.compaction_index() == 0
    cluster.sync(2)
    assert core.compaction_index() == core.log.base
    cluster.check()


def test_checkpoint_restores_term_and_vote() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=1))
    committed(cluster, 10)
    cluster.flush(2)
    core = cluster[2]
    records = core.checkpoint()
    assert all(record.index == 0 for record in records)
    state = cluster.nodes[2].disk.state
    durable = recover(Recovered(records=records, applied=state.index, applied_term=state.term))
    assert (durable.term, durable.vote) == (core.elections.term, core.elections.vote)
    cluster.check()


def test_compacting_beyond_applied_index_raises() -> None:
    cluster = cluster_with_leader()
    with pytest.raises(InvariantBroken, match="asked to compact"):
        cluster[1].compact(0, 99)


def test_snapshot_includes_unchanged_initial_membership() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=1, max_log_bytes=1))
    committed(cluster, 12)
    cluster.flush(1)
    core = cluster[1]
    core.followers.begin_snapshot(cluster.now_ns, core.followers.progress[3])
    request = snapshot_read(core, cluster.now_ns)
    chunk = cluster.nodes[1].disk.chunk(request)
    assert chunk is not None
    assert chunk.members == b""
    core.snapshot_chunk(cluster.now_ns, request, chunk)
    message = core.take(cluster.now_ns).send[-1].message
    assert isinstance(message, InstallSnapshot)
    assert decode_members(message.members) == cluster.members
    core.check()


def test_transfer_restarts_when_snapshot_is_no_longer_available() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=1, max_log_bytes=1))
    committed(cluster, 12)
    cluster.flush(1)
    core = cluster[1]
    core.followers.begin_snapshot(cluster.now_ns, core.followers.progress[3])
    first = snapshot_read(core, cluster.now_ns)
    chunk = cluster.nodes[1].disk.chunk(first)
    assert chunk is not None
    core.snapshot_chunk(cluster.now_ns, first, chunk)
    core.receive(cluster.now_ns, 3, SnapshotReply(1, chunk.index, chunk.next_cursor))
    second = snapshot_read(core, cluster.now_ns)
    assert (second.snapshot, second.cursor) == (chunk.index, chunk.next_cursor)
    core.snapshot_chunk(cluster.now_ns, second, None)
    assert snapshot_read(core, cluster.now_ns) == SnapshotRead(3, 0, b"")
    core.check()


def test_unavailable_snapshot_is_requested_again_after_delay() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=1, max_log_bytes=1))
    core = cluster[1]
    committed(cluster, 5)
    peer = core.followers.progress[3]
    core.followers.begin_snapshot(cluster.now_ns, peer)
    effects = core.take(cluster.now_ns)
    for _ in range(3):
        (request,) = effects.snapshot
        assert isinstance(request, SnapshotRead)
        core.snapshot_chunk(cluster.now_ns, request, None)
        requested_ns = cluster.now_ns
        effects = core.take(cluster.now_ns)
        while not effects.snapshot:
            cluster.now_ns = core.deadline_ns
            for node in (2, 3):
                core.receive(cluster.now_ns, node, HeartbeatReply(1, core.rounds.round, core.log.last))
            core.wake(cluster.now_ns)
            effects = core.take(cluster.now_ns)
        assert cluster.now_ns - requested_ns >= 400 * MS
    core.check()


def test_stale_snapshot_chunk_results_are_ignored() -> None:
    cluster = cluster_with_leader(3, RaftOptions(keep_log_bytes=1, max_log_bytes=1))
    committed(cluster, 12)
    cluster.flush(1)
    core = cluster[1]
    core.followers.begin_snapshot(cluster.now_ns, core.followers.progress[3])
    request = snapshot_read(core, cluster.now_ns)
    chunk = cluster.nodes[1].disk.chunk(request)
    core.snapshot_chunk(cluster.now_ns, request, chunk)
    assert len(core.effects.send) == 1
    core.snapshot_chunk(cluster.now_ns, request, chunk)
    core.elections.become_follower(cluster.now_ns, core.elections.term + 1, 0)
    core.sync_role(cluster.now_ns)
    core.snapshot_chunk(cluster.now_ns, request, chunk)
    assert sum(isinstance(send.message, InstallSnapshot) for send in core.effects.send) == 1
    core.check()


def test_follower_neither_commits_nor_campaigns_during_snapshot_install() -> None:
    cluster = with_logs({1: [1], 2: [1], 3: [1]}, 1)
    cluster.receive(2, 1, InstallSnapshot(1, 5, 1, b"", b"", b"", b"\x90"))
    cluster.receive(2, 1, Append(1, 1, 1, 1, []))
    assert cluster[2].log.commit == 0
    cluster.now_ns = cluster[2].deadline_ns
    cluster.wake(2)
    assert cluster[2].elections.role is FOLLOWER
    cluster.receive(2, 1, TimeoutNow(1))
    assert cluster[2].elections.role is FOLLOWER
    cluster.serve_snapshots(2)
    assert cluster[2].log.commit == 5
    cluster.check()


def test_unexpected_snapshot_install_raises() -> None:
    with pytest.raises(InvariantBroken, match="snapshot 5 installed"):
        cluster_with_leader()[2].snapshot_installed(0, 5)


# -- hints and transfers


def test_losing_leader_schedules_campaign_within_hint_range() -> None:
    for seed in range(30):
        cluster = Cluster(3, seed=seed)
        cluster.elect(1)
        cluster[2].peer_lost(cluster.now_ns, 1)
        assert cluster[2].leader == 0
        assert 10 * MS <= cluster[2].deadline_ns - cluster.now_ns <= 60 * MS
        cluster.check()


def test_losing_non_leader_peer_has_no_effect() -> None:
    cluster = cluster_with_leader()
    before = cluster[2].deadline_ns
    cluster[2].peer_lost(cluster.now_ns, 3)
    cluster[1].peer_lost(cluster.now_ns, 2)
    assert (cluster[2].leader, cluster[2].deadline_ns, cluster[1].elections.role) == (1, before, LEADER)
    cluster.check()


def test_lost_timeout_now_is_resent() -> None:
    cluster = cluster_with_leader()
    cluster.administer(1, TransferLeadership(2))
    cluster.network.clear()
    cluster.run(250 * MS)
    assert cluster.leader() == 2
    cluster.check()


def test_transfer_is_aborted_at_once_when_target_is_lost() -> None:
    cluster = cluster_with_leader()
    cluster.administer(1, TransferLeadership(2))
    cluster.network.clear()
    assert cluster[1].deadline_ns > cluster.now_ns
    cluster[1].peer_lost(cluster.now_ns, 3)
    assert cluster[1].as_leader.transfer.target == 2, "losing another peer has no effect"
    cluster[1].peer_lost(cluster.now_ns, 2)
    assert cluster[1].deadline_ns == cluster.now_ns
    cluster[1].wake(cluster.now_ns)
    assert (cluster[1].elections.role, cluster[1].as_leader.transfer.target) == (LEADER, 0)
    cluster.check()


# -- status and invariant checks


def test_status_is_json_serializable_and_reports_position() -> None:
    cluster = cluster_with_leader()
    for number in (1, 2, 3):
        status = cluster[number].status()
        assert msgspec.json.decode(msgspec.json.encode(status)) == status
        assert {"role", "term", "leader", "commit", "last", "members"} <= set(status)
    assert cluster[1].status()["peers"]["2"]["state"] == "replicate"
    assert cluster[2].leader == 1
    assert cluster[2].members.voters == (1, 2, 3)
    cluster.check()


def test_persisting_unwritten_records_raises() -> None:
    with pytest.raises(InvariantBroken, match="records durable of"):
        cluster_with_leader()[1].persisted(0, 999)


def _set(path: str, value: Any) -> Callable[[RaftCore], None]:
    *parts, name = path.split(".")

    def tamper(core: RaftCore) -> None:
        owner: Any = core
        for part in parts:
            owner = getattr(owner, part)
        setattr(owner, name, value)

    return tamper


def _peer(name: str, value: Any) -> Callable[[RaftCore], None]:
    return lambda core: setattr(core.followers.peers[0], name, value)


def _configurations(*held: tuple[int, Members]) -> Callable[[RaftCore], None]:
    def tamper(core: RaftCore) -> None:
        core.configurations.entries = list(held)
        core.configurations.members = held[-1][1]

    return tamper


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("number", "tamper"),
    [
        (2, _set("log.commit", 99)),
        (2, _set("log.matched", 99)),
        (2, _set("log.matched", 0)),
        (2, _set("elections.term", 0)),
        (2, _set("elections.vote", 3)),
        (2, _set("incoming.installing", 1)),
        (2, _set("disk.synced", 99)),
        (2, _set("log.durable", 99)),
        (2, _set("log.compacted", 99)),
        (2, _set("elections.leader", 2)),
        (2, _set("elections.deadline_ns", NEVER)),
        (2, _set("elections.changed", True)),
        (2, _set("rounds.deadline_ns", 5)),
        (2, _set("as_leader.transfer.target", 5)),
        (2, _set("elections.role", PRE_CANDIDATE)),
        (1, _set("elections.leader", 2)),
        (1, _set("elections.vote", 2)),
        (1, _set("elections.role", FOLLOWER)),
        (1, _set("disk.hard_state_written", 99)),
        (1, _set("as_leader.first_index", 99)),
        (1, _set("log.uncommitted_bytes", 7)),
        (1, _set("rounds.confirmed_round", 99)),
        (1, _set("rounds.read_round", 99)),
        (1, _set("rounds.deadline_ns", NEVER)),
        (1, _set("read_index.inflight", [1])),
        (1, lambda core: core.followers.progress.pop(1)),
        (1, lambda core: setattr(core.followers.progress[1], "match", 99)),
        (1, lambda core: core.log.entries.pop()),
        (1, _set("log.last_term", 7)),
        (1, _set("log.size_bytes", 0)),
        (1, _peer("match", 99)),
        (1, _peer("next", 0)),
        (1, _peer("state", SNAPSHOT)),
        (1, _peer("paused", True)),
        (1, _peer("inflight_bytes", 5)),
        (1, _peer("commit_sent", 99)),
        (1, _configurations((0, members_of([1, 2, 3], [3])))),
        (1, _configurations((7, members_of([1, 2, 3])))),
        (1, _configurations((0, members_of([1, 2, 3])), (1, members_of([1, 2, 3], [4])))),
        (2, _set("configurations.members", members_of([1, 2]))),
    ],
)
def test_check_detects_corrupted_state(number: int, tamper: Callable[[RaftCore], None]) -> None:
    cluster = cluster_with_leader()
    core = cluster[number]
    core.check()
    tamper(core)
    with pytest.raises(InvariantBroken):
        core.check()


def test_check_detects_configurations_with_disjoint_majorities() -> None:
    cluster = cluster_with_leader()
    core = cluster[1]
    cluster.propose(1, b"a")
    target = members_of([3, 4, 5])
    core.configurations.entries = [(0, core.members), (2, target)]
    core.configurations.members = target
    with pytest.raises(InvariantBroken, match="need not intersect"):
        core.check()


def test_deep_check_detects_corrupted_log_entry() -> None:
    for position, entry in ((0, Entry(9, 0, b"")), (1, Entry(0, 0, b"a")), (1, Entry(1, 0, b"longer"))):
        cluster = cluster_with_leader()
        cluster.propose(1, b"a")
        cluster.settle()
        core = cluster[1]
        core.deep_check()
        core.log.entries[position] = entry
        with pytest.raises(InvariantBroken):
            core.deep_check()


def test_event_history_is_bounded() -> None:
    cluster = cluster_with_leader()
    for term in range(2, 300):
        cluster.receive(2, 3, Heartbeat(term, 0, 0))
    assert len(cluster[2].history.events()) <= 40
    cluster.check()


def test_core_is_deterministic() -> None:
    def run_once() -> list[Any]:
        cluster = Cluster(3, seed=5)
        seen: list[Any] = []
        deliver = cluster.deliver

        def watched(packet: Packet) -> None:
            seen.append((cluster.now_ns, packet.sender, packet.receiver, packet.message))
            deliver(packet)

        cluster.deliver = watched  # type: ignore[method-assign]
        cluster.run(500 * MS)
        cluster.crash(1)
        cluster.run(3_000 * MS)
        cluster.restart(1)
        cluster.run(3_000 * MS)
        return seen

    assert run_once() == run_once()


def test_read_is_answered_once_despite_repeated_confirmations() -> None:
    cluster = cluster_with_leader()
    request = cluster.read(1)
    (beat, _) = sent(cluster, Heartbeat, 1)
    for node in (2, 3, 2):
        cluster.receive(1, node, HeartbeatReply(1, beat.round, 1))
    assert cluster.outcome(1, request) == ReadAt(1)
    cluster.check()
