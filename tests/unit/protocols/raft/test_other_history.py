"""A replica tells the history that it has committed from one that a restored majority has begun."""

import msgspec
import pytest
from tests.support.protocols.raft_cluster import Cluster, sent

from comity.protocols.raft import shared_reads
from comity.protocols.raft.messages import (
    Append,
    Entry,
    Heartbeat,
    InstallSnapshot,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
)
from comity.replica import Contradiction, Refused


class Recording(Cluster):
    def context(self, node, members=None):
        return msgspec.structs.replace(super().context(node, members), may_record_terms=lambda: True)


def with_history():
    """Return a cluster that has committed the entries 1 to 4 in term 1, and 5 to 8 in term 2."""
    cluster = Recording(3)
    for leader in (1, 2):
        cluster.elect(leader)
        for _ in range(3):
            cluster.propose(leader)
            cluster.settle()
    cluster.run(200_000_000)
    cluster.settle()
    assert cluster[3].committed_terms.of_whole_log() == ((1, 1), (5, 2))
    return cluster


def compact(cluster):
    cluster.flush(3)
    cluster[3].compact_all(8)
    cluster.turn(3)
    cluster.settle()
    assert cluster[3].log.base == 8


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize(
    ("starts", "vote"),
    [(((1, 1), (5, 2), (9, 7)), 1), (((1, 1), (4, 7)), 0), (((1, 1), (9, 7)), 0), (((9, 7),), 1), ((), 1)],
)
def test_restarted_voter_refuses_a_candidate_without_its_committed_terms(starts, vote, is_compacted):
    cluster = with_history()
    if is_compacted:
        compact(cluster)
    cluster.restart(3)
    cluster.receive(3, 1, RequestVote(8, 20, 7, True, starts))
    assert (cluster[3].term, cluster[3].vote) == (8, vote)


@pytest.mark.parametrize(
    "message",
    [
        Append(7, 3, 1, 0, [Entry(7, 1, b"")]),
        Append(7, 4, 7, 0, []),
        Append(7, 7, 1, 0, [Entry(1, 0, b""), Entry(7, 1, b"")]),
        InstallSnapshot(7, 6, 7, b"", b"", b"", b""),
        InstallSnapshot(7, 20, 7, b"", b"", b"", b"", ((1, 1), (4, 7))),
    ],
)
def test_compacted_log_is_contradicted_by_another_history(message):
    cluster = with_history()
    compact(cluster)
    with pytest.raises(Contradiction):
        cluster.receive(3, 1, message)


def test_follower_does_not_read_at_an_index_of_another_history():
    cluster = with_history()
    cluster.receive(3, 1, Heartbeat(7, 6, 0))
    cluster.sync(3)
    assert shared_reads.read_index(cluster[3], cluster.now_ns, 7, frozenset({1, 3}), [6]) == 0
    read = cluster.read(3)
    (request,) = sent(cluster, ReadIndex, sender=3)
    cluster.receive(3, 1, ReadIndexReply(7, request.number, 6))
    assert isinstance(cluster.outcome(3, read), Refused)
