"""The fixed-timeout heartbeat detector, and the behaviour that it shares with the phi detector."""

from collections.abc import Callable

import pytest

from comity.detectors import (
    Detector,
    HeartbeatDetector,
    HeartbeatOptions,
    PhiDetector,
    Status,
    Transition,
)
from comity.detectors.messages import Heartbeat, Ping
from comity.replica import SeededRng

SECOND = 1_000_000_000

Make = Callable[..., HeartbeatDetector | PhiDetector]
both = pytest.mark.parametrize("make", [HeartbeatDetector, PhiDetector])


def beat(
    detector: Detector, sender: int, first: int, count: int, start_ns: int, *, incarnation: int = 0
) -> int:
    """Deliver `count` heartbeats one second apart, and return the time of the last."""
    at_ns = start_ns
    for sequence in range(first, first + count):
        at_ns = start_ns + (sequence - first) * SECOND
        detector.on_timer(at_ns)
        detector.receive(at_ns, sender, Heartbeat(incarnation, sequence))
        detector.check()
    return at_ns


def test_silent_member_becomes_suspect_then_dead_at_the_timeouts() -> None:
    detector = HeartbeatDetector(1, (1, 2), SeededRng(1, "node 1"))
    detector.start(0)
    last_ns = beat(detector, 2, 1, 5, SECOND)
    detector.on_timer(last_ns + 2_500_000_000 - 1)
    assert detector.drain(last_ns).transitions == []
    detector.on_timer(last_ns + 2_500_000_000)
    assert detector.drain(last_ns).transitions == [Transition(2, Status.SUSPECT, 0)]
    detector.on_timer(last_ns + 5 * SECOND - 1)
    assert detector.state(2) is Status.SUSPECT
    detector.on_timer(last_ns + 5 * SECOND)
    assert detector.drain(last_ns).transitions == [Transition(2, Status.DEAD, 0)]
    detector.check()


@both
def test_deadline_is_never_later_than_next_status_change(make: Make) -> None:
    detector = make(1, (1, 2, 3), SeededRng(3, "node 1"))
    detector.start(0)
    last_ns = beat(detector, 2, 1, 5, SECOND)
    beat(detector, 3, 1, 2, last_ns)
    detector.drain(0)
    while detector.state(2) is not Status.DEAD or detector.state(3) is not Status.DEAD:
        deadline_ns = detector.deadline_ns
        levels = [detector.level(deadline_ns - 1, node) for node in (2, 3)]
        states = [detector.state(node) for node in (2, 3)]
        assert [int(level) for level in levels] == states, "levels must match states until the deadline"
        detector.on_timer(deadline_ns)
        detector.check()
        assert deadline_ns < 30 * SECOND


@both
def test_heartbeat_revives_dead_member(make: Make) -> None:
    detector = make(1, (1, 2), SeededRng(1, "node 1"))
    detector.start(0)
    detector.on_timer(60 * SECOND)
    assert detector.state(2) is Status.DEAD
    detector.drain(60 * SECOND)
    detector.receive(61 * SECOND, 2, Heartbeat(4, 1))
    assert detector.drain(61 * SECOND).transitions == [Transition(2, Status.ALIVE, 4)]
    assert detector.suspects(61 * SECOND) == ()
    detector.check()


@both
def test_other_traffic_keeps_member_alive(make: Make) -> None:
    detector = make(1, (1, 2), SeededRng(1, "node 1"))
    detector.start(0)
    for second in range(1, 100):
        detector.on_contact(second * SECOND, 2)
        detector.on_timer(second * SECOND)
        detector.check()
    assert detector.state(2) is Status.ALIVE
    assert detector.level(99 * SECOND, 2) < 1


@both
def test_stale_and_duplicate_heartbeats_are_dropped(make: Make) -> None:
    detector = make(1, (1, 2), SeededRng(1, "node 1"))
    detector.start(0)
    detector.receive(SECOND, 2, Heartbeat(1, 7))
    before = detector.level(2 * SECOND, 2)
    for old in (Heartbeat(1, 7), Heartbeat(1, 6), Heartbeat(0, 99)):
        detector.receive(2 * SECOND, 2, old)
    assert detector.dropped == 3
    assert detector.level(2 * SECOND, 2) == before


@both
def test_invalid_messages_and_senders_are_dropped(make: Make) -> None:
    detector = make(1, (1, 2), SeededRng(1, "node 1"))
    detector.start(0)
    for sender, message in ((9, Heartbeat(0, 1)), (2, Ping(1)), (2, None), (1, Heartbeat(0, 1))):
        detector.receive(0, sender, message)
    assert detector.dropped == 4
    assert not detector.has_output


@both
def test_one_heartbeat_per_peer_and_interval_with_no_burst_after_pause(make: Make) -> None:
    detector = make(1, (1, 2, 3), SeededRng(1, "node 1"))
    detector.start(0)
    sent: list[tuple[int, int]] = []
    while len(sent) < 10:
        now_ns = detector.deadline_ns
        detector.on_timer(now_ns)
        sent.extend((now_ns, send.peer) for send in detector.drain(now_ns).send)
        detector.on_contact(now_ns, 2)
        detector.on_contact(now_ns, 3)
    first_ns = sent[0][0]
    assert 0 <= first_ns < SECOND
    assert sent == [(first_ns + beat * SECOND, peer) for beat in range(5) for peer in (2, 3)]
    detector.on_timer(first_ns + 60 * SECOND + 1)
    assert len(detector.drain(0).send) == 2
    assert detector.deadline_ns == first_ns + 61 * SECOND


@both
def test_set_members_adds_and_removes_members(make: Make) -> None:
    detector = make(1, (1, 2), SeededRng(1, "node 1"))
    detector.start(0)
    detector.set_members(SECOND, (1, 3, 4))
    assert detector.members == (3, 4)
    assert detector.state(2) is Status.DEAD
    assert detector.level(SECOND, 2) == 2
    assert detector.state(1) is Status.ALIVE
    assert detector.level(SECOND, 1) == 0
    detector.set_members(2 * SECOND, (1, 2, 3))
    assert detector.members == (2, 3)
    assert detector.level(2 * SECOND, 2) < 0.5, "it was just admitted"
    detector.check()


def test_adding_member_beyond_limit_is_rejected() -> None:
    detector = HeartbeatDetector(1, (1, 2), SeededRng(1, "node 1"), HeartbeatOptions(max_members=1))
    detector.start(0)
    with pytest.raises(ValueError, match="raise max_members"):
        detector.add_member(0, 3)


def test_invalid_options_are_rejected() -> None:
    with pytest.raises(ValueError, match="every member is suspected between two heartbeats"):
        HeartbeatOptions(interval_ns=3 * SECOND)
    with pytest.raises(ValueError, match="dead_ns"):
        HeartbeatOptions(dead_ns=SECOND)
    with pytest.raises(ValueError, match="interval_ns must be 1 or more"):
        HeartbeatOptions(interval_ns=0)
