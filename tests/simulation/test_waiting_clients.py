"""Blocked clients and subscribers of notifications are told of every interruption, under faults."""

import pytest
from msgspec.structs import replace
from tests.support.found_cases import without_server_switches

from comity.node.control.reconciler import CatalogueReconciler
from comity.node.runtime.interruptions import Interruption, Interruptions
from comity.simulator.generate import case_of, run_case
from comity.simulator.settings import Fault, Settings

PROFILES = ["raft", "chain", "primary-backup", "paxos"]
DEADLINE_NS = 1_000_000_000


def isolation(profile, isolated_ms, deadline_ns=DEADLINE_NS):
    """Return a case in which node 3 is cut off for a while."""
    case = case_of(1, nodes=3, duration_ms=isolated_ms + 2000, per_second=50, protocol=profile)
    settings = Settings(waiting_clients=True, listeners=False, bounds={"request_deadline_ns": deadline_ns})
    fault = Fault(at_ms=1000, kind="isolate", nodes=(3,), duration_ms=isolated_ms)
    return replace(case, settings=settings, faults=(fault,))


def ignore(monkeypatch, ignored):
    report = Interruptions.report
    monkeypatch.setattr(
        Interruptions, "report", lambda self, group, cause: cause is ignored or report(self, group, cause)
    )


def delay_catalogues(monkeypatch, node, delay_ns):
    """Make a node adopt new catalogues late while a migration is in progress."""
    tick, due_ns = CatalogueReconciler.tick, {}

    def late_tick(self):
        context, version = self.context, self.metadata.version
        is_behind = self.router.default.machine.catalogue[0] != version
        is_delayed = context.node == node and is_behind and self.metadata.catalogue.migrations
        if is_delayed and context.now_ns < due_ns.setdefault((self, version), context.now_ns + delay_ns):
            context.reconcile_due = True
        else:
            tick(self)

    monkeypatch.setattr(CatalogueReconciler, "tick", late_tick)


@pytest.mark.slow
@pytest.mark.parametrize("profile", PROFILES)
def test_isolated_node_tells_its_waiting_clients(profile):
    assert run_case(isolation(profile, 4500)).violation is None


@pytest.mark.slow
def test_node_that_stays_silent_while_isolated_is_caught(monkeypatch):
    ignore(monkeypatch, Interruption.UNAVAILABLE)
    assert "waiting" in run_case(isolation("raft", 4500)).violation.detail


@pytest.mark.slow
def test_snapshot_that_skips_notifications_silently_is_caught(monkeypatch):
    case = isolation("raft", 3000, deadline_ns=5 * DEADLINE_NS)
    assert run_case(case).violation is None
    ignore(monkeypatch, Interruption.SKIPPED)
    assert "missed write" in run_case(case).violation.detail


@pytest.mark.slow
def test_subscriber_is_disconnected_if_its_node_adopts_a_cutover_late(monkeypatch):
    case = without_server_switches(case_of(19, nodes=3, protocol="chain", per_second=15))
    case = replace(case, faults=(Fault(at_ms=1500, kind="reshape", nodes=(2,), amount=425),))
    delay_catalogues(monkeypatch, node=3, delay_ns=DEADLINE_NS // 2)
    case = replace(case, settings=Settings(waiters=True, waiting_clients=True, listeners=False))
    assert run_case(case).violation is None
    ignore(monkeypatch, Interruption.SKIPPED)
    assert "missed write" in run_case(case).violation.detail


@pytest.mark.soak
@pytest.mark.parametrize("profile", PROFILES)
def test_waiting_clients_miss_nothing_under_random_faults(profile):
    for seed in range(10):
        case = case_of(seed, nodes=3, protocol=profile)
        assert (
            run_case(replace(case, settings=replace(case.settings, waiting_clients=True))).violation is None
        ), seed
