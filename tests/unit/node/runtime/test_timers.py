"""The timer queue: earliest deadline, firing order, and caching of computed deadlines."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.control.reconciler import CatalogueReconciler
from comity.node.runtime.timers import TimerId, TimerQueue
from comity.replica import NEVER


def test_earliest_deadline_follows_set_advance_and_cancel() -> None:
    timers = TimerQueue()
    clock, audit = timers.register(TimerId.CLOCK, lambda: None), timers.register(TimerId.AUDIT, lambda: None)
    assert timers.deadline_ns() == NEVER
    clock.set(10)
    audit.set(20)
    assert timers.deadline_ns() == 10
    clock.set(NEVER)
    audit.advance(30)
    assert timers.deadline_ns() == 20
    audit.advance(5)
    assert timers.deadline_ns() == 5


def test_due_timers_fire_once_in_declared_order() -> None:
    timers, fired = TimerQueue(), list[str]()
    timers.register(TimerId.CLOCK, lambda: fired.append("clock")).set(1)
    timers.register(TimerId.AUDIT, lambda: fired.append("audit")).set(2)
    timers.register(TimerId.BACKUP, lambda: fired.append("backup")).set(3)
    timers.fire_due(0)
    assert not fired
    timers.fire_due(2)
    assert fired == ["audit", "clock"]


def test_computed_deadline_is_cached_and_check_finds_a_missed_change() -> None:
    timers, deadlines = TimerQueue(), [10]
    timers.register_computed(TimerId.CATALOGUE, lambda: None, lambda: deadlines[-1])
    assert timers.deadline_ns() == 10
    deadlines.append(5)
    assert timers.deadline_ns() == 10
    with pytest.raises(AssertionError, match="CATALOGUE"):
        timers.check()
    timers.invalidate(TimerId.CATALOGUE)
    assert timers.deadline_ns() == 5
    timers.check()


@pytest.mark.slow
def test_writes_to_a_settled_cluster_do_not_poll_the_reconciler(monkeypatch: pytest.MonkeyPatch) -> None:
    polls = 0
    deadline_ns = CatalogueReconciler._deadline_ns

    def counted(reconciler: CatalogueReconciler) -> int:
        nonlocal polls
        polls += 1
        return deadline_ns(reconciler)

    monkeypatch.setattr(CatalogueReconciler, "_deadline_ns", counted)
    monkeypatch.setattr(TimerQueue, "check", lambda _: None)  # `check` would compute every deadline.
    cluster = Cluster(3)
    cluster.elect()
    for _ in range(2):  # The first round lets the cluster settle.
        polls = 0
        for number in range(100):
            assert cluster.call(1, ("SET", "key", number)) == b"+OK\r\n"
    assert polls < 50
