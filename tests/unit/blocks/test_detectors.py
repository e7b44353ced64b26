"""The detectors scale with their interval, and notice a restart."""

import random

import pytest

from comity.blocks.detectors import (
    FailureDetector,
    HeartbeatDetector,
    PhiAccrualDetector,
    Status,
    SwimDetector,
)


@pytest.mark.parametrize(
    ("kind", "options"),
    [(HeartbeatDetector, {"timeout_s": 0.05}), (PhiAccrualDetector, {}), (SwimDetector, {})],
)
def test_member_dies_and_is_alive_soon_after_its_restart(kind, options, monkeypatch):
    now_ms, running = 0, {}
    monkeypatch.setattr("time.time_ns", lambda: now_ms * 10**6)

    def start(node):
        running[node] = kind(node, [1, 2], interval_s=0.01, clock=lambda: now_ms / 1000, **options)

    def status_after(duration_ms):
        nonlocal now_ms
        for _ in range(duration_ms):
            now_ms += 1
            for sender, detector in running.items():
                for target, message in detector.poll():
                    if target in running:
                        running[target].receive(sender, message)
        return running[1].status(2), int(running[1].suspicion(2))

    start(1)
    start(2)
    assert status_after(500) == (Status.ALIVE, 0)
    del running[2]
    assert status_after(500) == (Status.DEAD, 2)
    start(2)
    assert status_after(100) == (Status.ALIVE, 0)
    running[1].set_members([1, 3])
    assert (running[1].status(2), running[1].status(3)) == (Status.DEAD, Status.ALIVE)


@pytest.mark.parametrize("kind", [HeartbeatDetector, PhiAccrualDetector, SwimDetector])
def test_group_with_any_ids_finds_its_dead_member(kind):
    now, members = 0.0, ["a", 0, "7", 1 << 70, "down"]
    running = {node: kind(node, members[::-1], clock=lambda: now, seed=3) for node in members[:-1]}
    while now < 40:
        now += 0.1
        for sender, detector in running.items():
            for target, message in detector.poll():
                if target != "down":
                    running[target].receive(sender, message)
    for detector in running.values():
        assert [node for node in [*members, 7] if not detector.is_alive(node)] == ["down"]


@pytest.mark.parametrize("seed", range(3))
def test_fixed_timeouts_follow_the_last_heartbeat_without_a_poll(seed):
    rng, now, last = random.Random(seed), 0, {"a": 0, 2: 0}
    both = (
        FailureDetector(6, clock=lambda: now),
        HeartbeatDetector("me", last, timeout_s=6, clock=lambda: now),
    )
    for node in last:
        both[0].receive_heartbeat(node)
    for _ in range(100):
        now += rng.randrange(4)
        last[node := rng.choice(list(last))] = now
        for detector in both:
            detector.receive_heartbeat(node)
            for member, heard in last.items():
                assert detector.status(member) is Status(min(2, (now - heard) // 3))
                assert detector.check_node(member) is (now - heard < 6)
    both[0].forget("2")
    assert both[0].members == ("a",)


def test_phi_learns_the_period_of_fed_heartbeats_but_not_from_an_outage():
    now = 0.0
    detector = PhiAccrualDetector("monitor", ["slow"], clock=lambda: now)
    for gap in [2] * 100 + [1000]:
        now += gap
        detector.receive_heartbeat("slow")
    now += 2.5
    assert detector.status("slow") is Status.ALIVE
    now += 2
    assert detector.status("slow") is Status.DEAD
    assert len(detector.poll()) == 1


def test_reply_to_a_removed_member_is_not_sent():
    now = 0.0
    a, b = (SwimDetector(node, ["a", "b"], clock=lambda: now) for node in "ab")
    now = 1.0
    [(_, ping)] = a.poll()
    b.receive("a", ping)
    b.set_members(["b"])
    assert b.poll() == []
