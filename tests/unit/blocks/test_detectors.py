"""The detectors scale with their interval, and notice a restart."""

import pytest

from comity.blocks.detectors import HeartbeatDetector, PhiAccrualDetector, Status, SwimDetector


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
