"""Leases are measured with a clock that counts suspend."""

import time
from types import SimpleNamespace

import pytest

from comity.client.leases import Lease
from comity.system import elapsed

SECOND_NS = 10**9


@pytest.fixture
def machine(monkeypatch):
    """Fake the clocks of a machine without CLOCK_BOOTTIME, and return them for the test to advance."""
    clocks = SimpleNamespace(monotonic=5 * SECOND_NS, wall=1000 * SECOND_NS)
    fake = SimpleNamespace(monotonic_ns=lambda: clocks.monotonic, time_ns=lambda: clocks.wall)
    monkeypatch.setattr(elapsed, "time", fake)
    return clocks


def test_linux_uses_the_boot_time_clock(monkeypatch):
    fake = SimpleNamespace(CLOCK_BOOTTIME=7, CLOCK_MONOTONIC=1, clock_gettime_ns={7: 70, 1: 10}.get)
    monkeypatch.setattr(elapsed, "time", fake)
    monkeypatch.setattr(elapsed, "sys", SimpleNamespace(platform="linux"))
    assert elapsed.best_clock()() == 70


def test_fallback_counts_a_suspend_and_ignores_a_wall_clock_set_back(machine):
    clock = elapsed.best_clock()
    began_ns = clock()
    machine.wall += 60 * SECOND_NS
    assert clock() - began_ns == 60 * SECOND_NS
    machine.wall -= 500 * SECOND_NS
    assert clock() - began_ns == 60 * SECOND_NS
    machine.wall += SECOND_NS
    machine.monotonic += SECOND_NS
    assert clock() - began_ns == 61 * SECOND_NS


def test_client_lease_is_not_held_after_a_suspend(monkeypatch):
    lease = Lease(SimpleNamespace(execute_command=lambda *_, **__: (1, 0)), "lock", lease_s=600)
    lease.acquire()
    assert lease.held
    resumed_ns = elapsed.elapsed_ns() + 600 * SECOND_NS
    monkeypatch.setattr(elapsed, "elapsed_ns", lambda: resumed_ns)
    monkeypatch.setattr(time, "monotonic", lambda stopped=time.monotonic(): stopped)  # noqa: B008
    assert not lease.held
    lease.release()
