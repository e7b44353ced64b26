"""A gossip replica stays available during a full state transfer, whatever happens to its source."""

import pytest
from tests.unit.protocols.gossip.cluster import MS, Cluster
from tests.unit.protocols.gossip.fault_run import PLANS, TINY, FaultRun

from comity.replica import Answered, Refused, View

KEYS = 60
NIL, KEPT = b"$-1\r\n", b"$4\r\nkept\r\n"


def in_transfer(*, staged: bool = True, seed: int = 1) -> Cluster:
    """Return a cluster in which nodes 1 and 2 have fetched a part of what node 3 wrote in a partition."""
    cluster = Cluster(seed, 3, TINY)
    for number in () if staged else (1, 2):
        cluster[number].can_stage = lambda: False
    cluster.do(1, "SET", "old", "kept")
    cluster.run(200 * MS)
    cluster.isolate(3)
    for key in range(KEYS):
        cluster.do(3, "SET", f"key{key}", "kept")
    cluster.run(20 * MS)
    for number in (2, 1):
        cluster.partition((number, 3), (3 - number,))
        while not (transfer := cluster[number].incoming.transfer) or transfer.cursor < number << 61:
            cluster.step()
    cluster.isolate(3)
    cluster.run(20 * MS)
    assert all(cluster[number].incoming.receiving for number in (1, 2))
    return cluster


def values(cluster: Cluster, number: int) -> set[bytes]:
    return {cluster.read(number, f"key{key}") for key in range(KEYS)}


def restart(cluster: Cluster, number: int) -> None:
    cluster.crash(number)
    cluster.restart(number)


def converged(cluster: Cluster) -> dict[bytes, bytes]:
    """Return the data, after checking that all members serve it and store nothing else."""
    cluster.run(8000 * MS)
    members = cluster.latest.nodes
    for number in members:
        assert not cluster[number].unready_reason()
        assert cluster.digest(number) == cluster.digest(members[0])
        assert {key[:1] for _, key, _ in cluster.nodes[number].disk.walk()} <= {b"k", b"m"}
    return cluster.digest(members[0])


@pytest.mark.parametrize("returns", [False, True])
def test_replicas_serve_and_replicate_after_losing_their_source(returns: bool) -> None:
    cluster = in_transfer()
    restart(cluster, 1)
    written = cluster.do(1, "SET", "new", "kept")
    assert isinstance(written, Answered)
    assert cluster.read(2, "new", token=written.token) == cluster.read(2, "old") == KEPT
    assert values(cluster, 1) == values(cluster, 2) == {NIL}
    if returns:
        cluster.partition()
    else:
        cluster.issue_view(View(2, (1, 2)), but=(3,))
    assert len(converged(cluster)) == 2 + returns * KEYS


def test_transfer_from_lost_source_yields_to_another_one() -> None:
    cluster = in_transfer()
    cluster.partition((1,), (2,), (3,))
    for key in range(KEYS):
        cluster.do(2, "SET", f"other{key}", "v")
    cluster.isolate(3)
    cluster.run(5000 * MS)
    assert cluster.digest(1) == cluster.digest(2)
    assert values(cluster, 1) == {NIL}


def test_committed_state_appears_at_once_and_survives_restart_without_peers() -> None:
    cluster = in_transfer()
    cluster.partition()
    assert cluster.run(5000 * MS, lambda: cluster[1].staging.is_merging)
    cluster.isolate(1)
    cluster.read(1, "old")
    restart(cluster, 1)
    assert isinstance(cluster.do(1, "EXISTS", "", writes=False, timeout_ms=5), Refused), "a listing waits"
    unmerged = [f"key{key}" for key in range(KEYS) if b"key%d" % key not in cluster.digest(1)]
    assert cluster.read(1, unmerged[0], timeout_ms=10) == KEPT
    cluster.do(1, "DEL", unmerged[1])
    assert cluster[1].staging.is_merging
    cluster.partition()
    assert len(converged(cluster)) == KEYS


@pytest.mark.slow_after_first
@pytest.mark.parametrize("members", [(1,), (1, 2), (1, 2, 4)])
@pytest.mark.parametrize("has_reset", [False, True])
def test_keyspace_recovers_when_source_of_unstaged_transfers_is_removed(
    members: tuple[int, ...], has_reset: bool
) -> None:
    cluster = in_transfer(staged=False)
    assert "is catching up" in cluster[1].unready_reason()
    token = cluster[1].pending_acks.token
    cluster.crash(3)
    cluster.partition()
    if has_reset:  # The state in which version 0.2.0 leaves both replicas.
        for number in (1, 2):
            cluster[number].reset_replica(cluster.now_ns)
    cluster.add(4)
    cluster.issue_view(View(2, members), but=(3,))
    converged(cluster)
    for number in members:
        assert cluster.read(number, "old", token=token) == KEPT
        cluster.do(number, "INCR", "count")
    for key in range(KEYS):
        cluster.do(1, "DEL", f"key{key}")
    assert converged(cluster) == {b"old": b"kept", b"count": b"%d" % len(members)}


@pytest.mark.slow
def test_transfer_restarts_soon_if_its_source_skips_ahead_by_a_transfer_of_its_own() -> None:
    FaultRun(16, **PLANS["removals"], options=TINY, length_ms=1000).verify()


def test_replica_that_skips_a_view_does_not_reset_a_node_added_in_it() -> None:
    cluster = Cluster(1, 3, TINY)
    cluster.run(100 * MS)
    cluster.crash(3)
    cluster.add(4)
    cluster.issue_view(View(2, (1, 3, 4), outgoing=(1, 2, 3)), but=(3,))
    assert cluster.run(1000 * MS, lambda: cluster[4].membership.ready)
    cluster.partition((1, 2), (3, 4))
    assert isinstance(cluster.do(4, "SET", "new", "kept"), Answered)
    cluster.issue_view(View(3, (1, 3, 4), outgoing=(1, 3)))
    cluster.restart(3)
    cluster.run(500 * MS)
    cluster.partition()
    assert converged(cluster) == {b"new": b"kept"}


@pytest.mark.parametrize(
    ("epoch", "outgoing", "serves"),
    [(3, (1, 3), True), (3, (1,), False), (3, (3,), False), (4, (1, 3), False)],
)
def test_replica_serves_alone_after_a_skipped_view_that_can_hide_no_absence(
    epoch: int, outgoing: tuple[int, ...], serves: bool
) -> None:
    cluster = Cluster(1, 3, TINY)
    cluster.isolate(3)
    cluster.deliver_view(3, View(epoch, (1, 3), outgoing=outgoing))
    assert isinstance(cluster.do(3, "SET", "new", "kept"), Answered) == serves


@pytest.mark.parametrize("saw_removal", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_readmitted_replica_waits_for_a_better_one_and_revives_nothing(saw_removal: bool, seed: int) -> None:
    cluster = Cluster(seed, 1, TINY)
    cluster.do(1, "SET", "deleted", "v")
    for number in (2, 3):  # The only replica moves twice, and then back.
        cluster.add(number)
        for view in View(2 * number - 2, (number,), outgoing=(number - 1,)), View(2 * number - 1, (number,)):
            cluster.issue_view(view, but=(1,) if view.epoch > 2 + saw_removal else ())
            cluster.run(500 * MS)
    cluster.do(3, "DEL", "deleted")
    cluster.do(3, "SET", "new", "kept")
    cluster.isolate(3)
    cluster.issue_view(View(6, (1, 3), outgoing=(3,)))
    cluster.run(5000 * MS)
    assert cluster[1].unready_reason()
    cluster.partition()
    assert converged(cluster) == {b"new": b"kept"}


@pytest.mark.parametrize("saw_removal", [False, True])
def test_replica_removed_during_its_first_transfer_revives_nothing(saw_removal: bool) -> None:
    cluster = Cluster(1, 1, TINY)
    for key in range(KEYS):
        cluster.do(1, "SET", f"key{key}", "v")
    cluster.add(2)
    cluster.issue_view(View(2, (1, 2), outgoing=(1,)))
    while not cluster.digest(2):
        cluster.step()
    cluster.isolate(2)
    cluster.issue_view(View(3, (1,)), but=() if saw_removal else (2,))
    for key in range(KEYS):
        cluster.do(1, "DEL", f"key{key}")
    assert cluster[2].incoming.receiving
    cluster.issue_view(View(4, (1, 2), outgoing=(1,)))
    cluster.partition()
    assert converged(cluster) == {}


@pytest.mark.slow
def test_new_replica_does_not_empty_those_whose_salvage_waits_for_an_unreachable_one() -> None:
    cluster = in_transfer(staged=False)
    cluster.crash(3)
    for number in (1, 2):
        cluster[number].reset_replica(cluster.now_ns)
    cluster.add(4)
    cluster.isolate(2)
    cluster.issue_view(View(2, (1, 2, 4)), but=(3,))
    cluster.run(5000 * MS)
    cluster.partition()
    assert converged(cluster).get(b"old") == b"kept"


def readmitted_unawares() -> Cluster:
    """Return a cluster whose node 2 is cut off, and has missed its removal and the deletion of a key."""
    cluster = Cluster(1, 2, TINY)
    cluster.do(1, "SET", "deleted", "v")
    cluster.run(200 * MS)
    cluster.add(3)
    cluster.partition((1,), (2, 3))
    cluster.issue_view(View(2, (1,)), but=(2, 3))
    cluster.do(1, "DEL", "deleted")
    cluster.issue_view(View(3, (1, 2), outgoing=(1,)), but=(2, 3))
    cluster.run(200 * MS)
    cluster.issue_view(View(4, (1, 2, 3), outgoing=(1,)))
    cluster.run(200 * MS)
    return cluster


def test_replica_that_skipped_views_still_waits_after_a_restart() -> None:
    cluster = readmitted_unawares()
    restart(cluster, 2)
    written = cluster.do(2, "SET", "new", "v")
    cluster.run(1000 * MS)
    cluster.partition()
    assert converged(cluster) == {}
    assert isinstance(written, Refused)


def test_confirmed_replica_serves_alone_after_a_restart() -> None:
    cluster = Cluster(1, 2, TINY)
    cluster.issue_view(View(4, (1, 2)))
    cluster.run(500 * MS)
    cluster.isolate(2)
    restart(cluster, 2)
    assert isinstance(cluster.do(2, "SET", "new", "kept"), Answered)


def test_new_replica_that_was_cut_off_does_not_empty_those_that_have_reset() -> None:
    cluster = in_transfer(staged=False)
    cluster.crash(3)
    for number in (1, 2):
        cluster[number].reset_replica(cluster.now_ns)
    cluster.add(4)
    cluster.isolate(4)
    cluster.issue_view(View(2, (1, 2, 4)), but=(3,))
    cluster.run(3000 * MS)
    cluster.partition()
    assert converged(cluster).get(b"old") == b"kept"


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("first_added", [(2, 3), (3,)])
def test_empty_replica_yields_to_one_with_keys_that_is_no_older(
    first_added: tuple[int, ...], has_keys: bool
) -> None:
    cluster = Cluster(1, 1, TINY)
    for key in range(KEYS):
        cluster.do(1, "SET", f"key{key}", "v")
    cluster.add(2)
    cluster.add(3)
    cluster.isolate(3 if has_keys else 1)
    cluster.issue_view(View(2, first_added, outgoing=(1,)))
    cluster.issue_view(View(3, (2, 3), outgoing=(1,)))
    assert cluster.run(500 * MS, lambda: len(cluster.digest(2)) > 5) == has_keys
    cluster.crash(1)
    cluster.run(50 * MS)
    fetched = cluster.digest(2)
    assert cluster[2].unready_reason()
    cluster.issue_view(View(4, (2, 3)), but=(1,))
    cluster.partition()
    assert converged(cluster) == fetched
