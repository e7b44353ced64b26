"""The leader's replication progress and flow control for one follower."""

from comity.replica.logged import PROBE, SNAPSHOT, Progress

MS = 1_000_000


def test_probing_pauses_after_one_message() -> None:
    peer = Progress(2, 5, 0)
    assert (peer.state, peer.next, peer.paused) == (PROBE, 5, False)
    peer.on_append_sent(9, 100, 1)
    assert (peer.next, peer.paused) == (5, True)


def test_replicate_state_pipelines_and_frees_window_on_ack() -> None:
    peer = Progress(2, 5, 0)
    peer.on_ack(4)
    peer.become_replicate()
    for last in (5, 7, 9):
        peer.on_append_sent(last, 100, 1)
    assert (peer.next, len(peer.inflight), peer.inflight_bytes) == (10, 3, 300)
    assert peer.on_ack(7)
    assert (peer.match, len(peer.inflight), peer.inflight_bytes) == (7, 1, 100)
    assert not peer.on_ack(6), "a stale acknowledgement is ignored"
    assert peer.on_ack(9)
    assert (len(peer.inflight), peer.inflight_bytes) == (0, 0)


def test_retransmit_timeout_grows_with_message_size() -> None:
    peer = Progress(2, 5, 0)
    assert not peer.overdue(10**12, 200)
    peer.on_append_sent(5, 64 << 20, 0)
    assert not peer.overdue(3 * 10**9, 200)
    assert peer.overdue(4 * 10**9, 200)
    peer.become_replicate()
    peer.on_append_sent(6, 10, 0)
    assert peer.overdue(1000, 200)


def test_probe_never_restarts_below_match_index() -> None:
    peer = Progress(2, 5, 0)
    peer.on_ack(4)
    peer.become_replicate()
    peer.on_append_sent(9, 100, 1)
    peer.become_probe(2)
    assert (peer.next, peer.state, len(peer.inflight), peer.inflight_bytes) == (5, PROBE, 0, 0)


def test_entries_covered_by_snapshot_transfer_are_not_retained() -> None:
    peer = Progress(2, 5, 0)
    assert peer.retain_after == 0
    peer.become_snapshot(10)
    assert (peer.state, peer.retain_after) == (SNAPSHOT, 0)
    assert peer.transfer is not None
    peer.transfer.index = 40
    assert peer.retain_after == 40
    peer.on_ack(40)
    peer.become_replicate()
    assert (peer.next, peer.retain_after) == (41, 40)
