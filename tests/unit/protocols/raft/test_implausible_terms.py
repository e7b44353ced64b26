"""A Raft group still elects and commits after a peer sends implausibly large numbers, even across
restarts.
"""

from typing import Any

import msgspec
import pytest
from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster, members_of, records_of

from comity.protocols.raft.elections import LEADER
from comity.protocols.raft.messages import (
    RESPONSES,
    Append,
    AppendReply,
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
from comity.replica import AddMember, Member, Members
from comity.replica.term_bound import MIN_PLAUSIBLE_WALL_MS

MAX_INT = (1 << 63) - 1
"""The largest integer that a message can hold."""

MESSAGES: tuple[Any, ...] = (
    RequestVote(1, 1, 1),
    RequestVote(1, 1, 1, transfer=True),
    VoteReply(1, True),
    RequestPreVote(1, 1, 1),
    PreVoteReply(1, 1, True),
    Append(1, 0, 0, 0, []),
    AppendReply(1, 1),
    AppendReply(1, 0, 1, 1, 1),
    Heartbeat(1, 0, 0),
    HeartbeatReply(1, 1, 1),
    InstallSnapshot(1, 5, 1, b"", b"", b"next", b""),
    SnapshotReply(1, 1, b""),
    ReadIndex(1, 1),
    ReadIndexReply(1, 1, 1),
    TimeoutNow(1),
)
"""One message of each type, in the receiving group's term."""

REPLIES_AND_QUERIES = (
    AppendReply,
    VoteReply,
    PreVoteReply,
    HeartbeatReply,
    SnapshotReply,
    ReadIndexReply,
    ReadIndex,
)


def forgeries(message: Any) -> list[Any]:
    """Return copies of the message with huge values in its integer fields.

    For messages not in `REPLIES_AND_QUERIES` only the term is changed, because a leader is trusted about the
    log.
    """
    numbers = [name for name in message.__struct_fields__ if type(getattr(message, name)) is int]
    if not isinstance(message, REPLIES_AND_QUERIES):
        numbers = ["term"]
    variants = [
        msgspec.structs.replace(message, **{name: number})
        for name in numbers
        for number in (MIN_PLAUSIBLE_WALL_MS, 1 << 62, MAX_INT)
    ]
    return [*variants, msgspec.structs.replace(message, **dict.fromkeys(numbers, MAX_INT))]


def makes_progress(cluster: Cluster) -> bool:
    """Return whether the group elects a leader and commits an entry in time."""
    if not cluster.run_until_leader(10_000 * MS):
        return False
    leader = cluster[cluster.leader()]
    cluster.propose(leader.node)
    return cluster.run(
        10_000 * MS, lambda: leader.elections.role is LEADER and leader.log.commit == leader.log.last
    )


@pytest.mark.slow_after_first
@pytest.mark.parametrize("sender", [3, 9], ids=["member", "stranger"])
@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_huge_field_value_does_not_block_election_or_commit(message: Any, sender: int) -> None:
    for forged in forgeries(message):
        cluster = Cluster(3)
        cluster.elect(1)
        for receiver in (1, 2):
            cluster.receive(receiver, sender, forged)
        assert makes_progress(cluster), forged
        for number in (1, 2, 3):
            cluster.crash(number)
            cluster.restart(number)
        assert makes_progress(cluster), forged
        cluster.check()


@pytest.mark.parametrize("message", [message for message in MESSAGES if isinstance(message, RESPONSES)])
def test_reply_from_non_member_does_not_change_term(message: Any) -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster.receive(1, 9, msgspec.structs.replace(message, term=2))
    assert (leader.elections.role, leader.elections.term, leader.dropped) == (
        LEADER,
        1,
        {"an answer of a stranger": 1},
    )


def test_member_with_implausible_term_does_not_disrupt_group() -> None:
    """An older version, which accepted any term, could have stored such a term."""
    cluster = Cluster(3, started=False)
    for number in (1, 2):
        cluster.add(number)
    outlier = cluster.add(3, records=records_of(1 << 62, []))
    assert makes_progress(cluster)
    term = cluster[cluster.leader()].elections.term
    cluster.run(10_000 * MS)
    assert cluster[cluster.leader()].elections.term == term
    assert outlier.core.elections.term >= 1 << 62


def test_group_with_implausible_terms_on_all_disks_commits_and_adds_members() -> None:
    cluster = Cluster(2, started=False)
    for number in (1, 2):
        cluster.add(number, records=records_of(1 << 62, []))
    assert makes_progress(cluster)
    leader = cluster[cluster.leader()]
    assert leader.elections.term > 1 << 62
    joining = cluster.add(3, members=Members(voters=(), known=members_of([1, 2]).known))
    cluster.administer(leader.node, AddMember(Member(3, "host3:7101", "host3:7001")))
    assert cluster.run(10_000 * MS, lambda: joining.core.log.commit == leader.log.commit > 1)
