"""The scrub finds differing replicas and damaged segments, on request and by itself."""

from itertools import repeat

import pytest
from tests.support.scrubbing_cluster import ScrubbingCluster
from tests.support.settled_cluster import settled_cluster
from tests.support.waiting import run_until

from comity.node.runtime.messages import core as messages
from comity.node.scrub import digests, files, scrubber
from comity.node.scrub.comparison import judge
from comity.replica import Members
from comity.store.machine import stored_digest


class WatchedCluster(ScrubbingCluster):
    """Records the kinds of message that are sent, and can hold back one node's storage jobs."""

    kinds = frozenset()
    stalled, held = 0, ()

    def turned(self, node, turn):
        self.kinds |= {kind for _, envelopes in turn.frames for _, kind, _ in envelopes}
        if node == self.stalled:
            self.held, turn.jobs = (*self.held, *turn.jobs), ()

    def release(self):
        node, jobs, self.stalled, self.held = self.stalled, self.held, 0, ()
        for job in jobs:
            self._run(self.hosts[node], job)
        self.turn(node)


@pytest.fixture
def cluster():
    cluster = settled_cluster(WatchedCluster(3))
    cluster.call(1, ("SET", "key", "value"), ("RPUSH", "list", *range(1000)))
    return cluster


def follower_of(cluster):
    return cluster.hosts[1].default.core.leader % 3 + 1


def verdict_of(cluster, node=1):
    return cluster.hosts[node].scrubber.status().shards[0].verdict


def test_equal_replicas_agree_and_report_their_largest_keys_without_an_election(cluster):
    terms = [host.default.core.status()["term"] for host in cluster.hosts.values()]
    status = cluster.scrub(follower_of(cluster))
    assert [verdict_of(cluster, node).outcome for node in cluster.hosts] == ["agreed"] * 3
    assert [(each.key, each.type) for each in status.shards[0].largest_keys] == [
        (b"list", "list"),
        (b"key", "string"),
    ]
    assert status.verified_ms
    assert not status.damage
    assert terms == [host.default.core.status()["term"] for host in cluster.hosts.values()]
    assert b"list" not in cluster.call(1, ("COMITY.SCRUB", "STATUS"))


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [False, True])
def test_value_changed_behind_a_replicas_back_is_found_despite_its_cache(cluster, is_leader):
    node = cluster.hosts[1].default.core.leader if is_leader else follower_of(cluster)
    cluster.scrub()
    heard = []
    cluster.hosts[node].scrubber.on_verdict.append(lambda group, verdict: heard.append(verdict))
    cluster.overwrite_end_of_record(node, b"key", b"X")
    assert cluster.call(node, ("GET", "key")) == b"$5\r\nvalue\r\n"
    cluster.scrub()
    assert [(each.outcome, each.differing, len(each.agreeing)) for each in heard] == [
        ("diverged", (node,), 2)
    ]
    cluster.call(1, ("SET", "key", "mended"))
    run_until(cluster.run, lambda: verdict_of(cluster).outcome == "agreed", within_ms=10_000)


def test_record_that_cannot_be_decoded_is_reported_as_damage(cluster):
    cluster.scrub()
    cluster.overwrite_end_of_record(2, b"list", b"\xc1" * 8)
    status = cluster.scrub(2)
    assert [(each.kind, each.groups) for each in status.damage] == [("shard", (0,))]
    assert (verdict_of(cluster).outcome, verdict_of(cluster).missing) == ("incomplete", (2,))


@pytest.mark.parametrize(
    ("digests", "expected"),
    [
        ("aaaa", ("agreed", (), ())),
        ("aa--", ("incomplete", (), (3,))),
        ("a--a", None),
        ("aba-", ("diverged", (2,), ())),
        ("aaab", ("diverged", (4,), ())),
        ("baab", ("diverged", (1, 4), ())),
        ("abc-", ("no-majority", (2, 3), ())),
        ("ab-a", ("no-majority", (2,), (3,))),
    ],
)
def test_only_voters_make_a_majority(digests, expected):
    by_node = {node: each.encode() for node, each in enumerate(digests, 1) if each != "-"}
    verdict = judge(Members((1, 2, 3), learners=(4,)), by_node, 1, 1, 1)
    assert (verdict and (verdict.outcome, verdict.differing, verdict.missing)) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("stall_ms", "outcome"), [(300, "agreed"), (2000, "incomplete")])
def test_marker_during_a_flush_pauses_applying_for_a_limited_time(cluster, stall_ms, outcome):
    node = cluster.stalled = follower_of(cluster)
    cluster.hosts[node].jobs.sync()
    cluster.turn(node)
    cluster.call(1, ("COMITY.SCRUB", "START"))
    cluster.run(50)
    cluster.call(node % 3 + 1, ("SET", "later", "value"))
    cluster.run(stall_ms)
    assert cluster.hosts[node].default.has_key(b"later") == (outcome == "incomplete")
    cluster.release()
    run_until(cluster.run, lambda: verdict_of(cluster), within_ms=1000)
    assert verdict_of(cluster).outcome == outcome
    assert cluster.hosts[node].default.has_key(b"later")


@pytest.mark.slow
def test_writes_during_a_sliced_digest_do_not_reach_it(cluster, monkeypatch):
    monkeypatch.setattr(stored_digest, "SLICE_BYTES", 1)
    cluster.call(1, ("COMITY.SCRUB", "START"))
    writes = 0
    while verdict_of(cluster) is None:
        cluster.call(1, ("LPUSH", "list", writes), ("LSET", "list", -1, writes))
        cluster.hosts[2].jobs.sync()
        cluster.turn(2)
        cluster.run(1)
        writes += 1
    assert writes > 10
    assert verdict_of(cluster).outcome == "agreed"


@pytest.mark.slow
def test_scrub_repeats_within_its_period_and_is_silent_in_between(cluster):
    assert cluster.call(1, ("CONFIG", "SET", "comity-scrub-period", "4s")) == b"+OK\r\n"
    run_until(cluster.run, lambda: verdict_of(cluster), within_ms=4000)
    first = cluster.hosts[1].scrubber.status()
    cluster.run(300)
    cluster.kinds, applied = frozenset(), cluster.hosts[1].default.machine.applied
    cluster.run(2000)
    assert messages.KIND_DIGEST_QUERY not in cluster.kinds
    assert cluster.hosts[1].default.machine.applied == applied
    cluster.run(1600)
    second = cluster.hosts[1].scrubber.status()
    assert second.verified_ms > first.verified_ms
    assert second.shards[0].agreed_ms > first.shards[0].agreed_ms


@pytest.mark.slow
@pytest.mark.parametrize("is_explicit", [False, True])
def test_only_the_default_period_stretches_and_only_while_the_scrub_advances(monkeypatch, is_explicit):
    monkeypatch.setattr(scrubber, "STALL_TIMEOUT_S", 3)
    monkeypatch.setattr(scrubber.Scrubber, "_period_ms", 2000)
    cluster = settled_cluster(WatchedCluster(1))
    if is_explicit:
        assert cluster.call(1, ("CONFIG", "SET", "comity-scrub-period", "86400")) == b"+OK\r\n"
    verifier = cluster.hosts[1].scrubber._verifier
    verifier.is_running = True  # A pass that advances only as the test says.
    for _ in range(6):
        verifier.verified_bytes += 1
        cluster.run(1000)
    status = cluster.hosts[1].cluster_status.integrity.status
    assert status().age_s > status().period_s
    assert status().is_overdue == is_explicit
    run_until(cluster.run, lambda: status().is_overdue, within_ms=5000)


def test_restarted_node_keeps_its_results_and_continues_its_pass(monkeypatch):
    monkeypatch.setattr(files, "SLICE_BYTES", 1)
    cluster = ScrubbingCluster(1)
    for _ in range(3):
        cluster.elect()
        cluster.call(1, ("SET", "key", "value"))
        cluster.kill(1)
        cluster.start(1)
    cluster.elect()
    oldest, *_, newest = sorted(cluster.segments[1])
    read = cluster.files[1].segments_read
    monkeypatch.setattr(type(cluster.files[1]), "read_segment", failing_at(newest, cluster.files[1]))
    cluster.call(1, ("COMITY.SCRUB", "START"))
    cluster.run(500)
    before = cluster.hosts[1].scrubber.status()
    assert (oldest in read, before.verified_ms, before.damage) == (True, 0, ())
    monkeypatch.undo()
    read.clear()
    cluster.kill(1)
    cluster.start(1)
    run_until(cluster.run, lambda: cluster.hosts[1].scrubber.status().verified_ms, within_ms=1000)
    assert (oldest in read, newest in read) == (False, True)
    assert cluster.hosts[1].scrubber.status().since_ms == before.since_ms


def failing_at(segment, stored):
    read = stored.read_segment

    def read_segment(_, name, offset, size):
        if name == segment:
            raise OSError("too many open files")
        return read(name, offset, size)

    return read_segment


@pytest.mark.slow
def test_flush_ends_a_comparison_whose_view_would_keep_the_disk_space(cluster, monkeypatch):
    monkeypatch.setattr(digests, "MIN_ABANDONED_BYTES", 1000)
    slices = stored_digest.StoredDigest.slices
    monkeypatch.setattr(
        stored_digest.StoredDigest, "slices", lambda self: repeat(None) if self.meta.keys else slices(self)
    )
    closed = []
    monkeypatch.setattr(stored_digest.StoredDigest, "close", lambda self: closed.append(self.meta.keys))
    cluster.call(1, ("COMITY.SCRUB", "START"))
    cluster.run(2000)
    assert not closed
    cluster.call(1, ("FLUSHALL",))
    run_until(cluster.run, lambda: closed.count(2) >= 3, within_ms=1000)
    run_until(cluster.run, lambda: verdict_of(cluster) and verdict_of(cluster).outcome == "agreed")


@pytest.mark.slow
def test_invitations_that_a_hung_voter_ignores_are_no_running_scrub(cluster):
    """`comity scrub` waits for as long as a node reports one."""
    leader = cluster.elect()
    del cluster.hosts[follower_of(cluster)]  # Its connections stay open.
    cluster.scrub(leader)
    assert verdict_of(cluster, leader).outcome == "incomplete"
    for _ in range(40):
        cluster.run(500)
        assert not any(host.scrubber.status().is_running for host in cluster.hosts.values())
