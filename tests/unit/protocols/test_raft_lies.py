"""Whatever number a peer names, once it is silent the group has a leader and commits, after restarts too."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from tests.support.protocols.raft_cluster import MS, Cluster, members_of, records_of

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
from comity.replica.term_bound import EARLIEST_MS

LAST = (1 << 63) - 1
"""The highest number a message can hold."""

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
"""One of each kind, in the term of the group it is sent to."""

ASKING = (AppendReply, VoteReply, PreVoteReply, HeartbeatReply, SnapshotReply, ReadIndexReply, ReadIndex)


def lies(message: Any) -> list[Any]:
    """The message with one number as high as it can be; of what only a leader says, the term: whoever leads
    decides what is in the log."""
    numbers = [name for name in message.__struct_fields__ if type(getattr(message, name)) is int]
    if not isinstance(message, ASKING):
        numbers = ["term"]
    told = [
        msgspec.structs.replace(message, **{name: number})
        for name in numbers
        for number in (EARLIEST_MS, 1 << 62, LAST)
    ]
    return [*told, msgspec.structs.replace(message, **dict.fromkeys(numbers, LAST))]


def works(cluster: Cluster) -> bool:
    """Whether there is a leader soon, and it commits."""
    if not cluster.run_until_led(10_000 * MS):
        return False
    leader = cluster[cluster.leader()]
    cluster.propose(leader.node)
    return cluster.run(
        10_000 * MS, lambda: leader.elections.role is LEADER and leader.log.commit == leader.log.last
    )


@pytest.mark.parametrize("sender", [3, 9], ids=["member", "stranger"])
@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_no_number_keeps_a_group_from_electing_and_committing(message: Any, sender: int) -> None:
    for lie in lies(message):
        cluster = Cluster(3)
        cluster.elect(1)
        for receiver in (1, 2):
            cluster.receive(receiver, sender, lie)
        assert works(cluster), lie
        for number in (1, 2, 3):
            cluster.crash(number)
            cluster.restart(number)
        assert works(cluster), lie
        cluster.check()


@pytest.mark.parametrize("message", [message for message in MESSAGES if isinstance(message, RESPONSES)])
def test_an_answer_of_a_stranger_moves_no_term(message: Any) -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster.receive(1, 9, msgspec.structs.replace(message, term=2))
    assert (leader.elections.role, leader.elections.term, leader.dropped) == (
        LEADER,
        1,
        {"an answer of a stranger": 1},
    )


def test_a_member_that_is_ahead_of_time_disturbs_nobody() -> None:
    """Its disk was led astray by an older version, that believed any number."""
    cluster = Cluster(3, started=False)
    for number in (1, 2):
        cluster.add(number)
    astray = cluster.add(3, records=records_of(1 << 62, []))
    assert works(cluster)
    term = cluster[cluster.leader()].elections.term
    cluster.run(10_000 * MS)
    assert cluster[cluster.leader()].elections.term == term
    assert astray.core.elections.term >= 1 << 62


def test_a_group_whose_disks_were_all_led_astray_goes_on_and_can_be_joined() -> None:
    cluster = Cluster(2, started=False)
    for number in (1, 2):
        cluster.add(number, records=records_of(1 << 62, []))
    assert works(cluster)
    leader = cluster[cluster.leader()]
    assert leader.elections.term > 1 << 62
    joining = cluster.add(3, members=Members(voters=(), known=members_of([1, 2]).known))
    cluster.administer(leader.node, AddMember(Member(3, "host3:7101", "host3:7001")))
    assert cluster.run(10_000 * MS, lambda: joining.core.log.commit == leader.log.commit > 1)
