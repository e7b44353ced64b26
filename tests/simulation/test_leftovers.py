"""A run fails on state that outlives its retention. The named mutants in `retention` show further kinds."""

import pytest
from msgspec.structs import replace

from comity.node.clients.rate_limits import RateLimiter
from comity.node.groups.external.draft import Draft
from comity.node.groups.idempotency import ProxyRequestIds
from comity.replica import SnapshotRead
from comity.simulator.campaign import Plan
from comity.simulator.generate import case_of, run_case
from comity.simulator.settings import Settings
from comity.store.sessions.receipts import Receipts
from comity.units import SECOND_NS
from comity_selftest.leftovers import aftermath

SHORT_SEED, LONG_SEED = 0, aftermath.LONG_EVERY_SEEDS - 1


def quiet_case(seed):
    case = case_of(seed, nodes=3, duration_ms=300)
    return replace(case, faults=(), settings=replace(case.settings, earlier=()))


def test_check_changes_nothing_in_the_result_of_a_healthy_run():
    result = run_case(case := quiet_case(LONG_SEED))
    assert result.violation is None
    assert result == run_case(replace(case, is_strict=False))


@pytest.mark.parametrize("action", [[].clear, [].__len__])
def test_any_callable_may_still_be_scheduled_at_the_end(action):
    def attach(simulation):
        simulation.world.at(1000 * SECOND_NS, action)

    assert run_case(quiet_case(SHORT_SEED), attach).violation is None


def test_state_of_a_closed_connection_fails_only_a_strict_case(monkeypatch):
    monkeypatch.setattr(RateLimiter, "on_disconnect", lambda *_: None)
    violation = run_case(case := quiet_case(SHORT_SEED)).violation
    assert violation.kind == "leftover"
    assert "keeps closed connections" in violation.detail
    assert run_case(replace(case, is_strict=False)).violation is None


def stage_half_a_snapshot(storage):
    storage.engine.write([(storage.group.to_bytes(4) + b"\0\x09\1key", b"value")])


def keep_an_outcome(storage):
    storage._context.txns.keep_replies((1, 1, 1), b"reply")


@pytest.mark.parametrize(
    ("leak", "name"), [(stage_half_a_snapshot, "unfinished snapshots"), (keep_an_outcome, "outcomes")]
)
def test_long_retention_passes_in_few_virtual_seconds(leak, name):
    simulations = []

    def attach(simulation):
        simulations.append(simulation)
        process = simulation.cluster.processes[2]
        simulation.world.at(300_000_000, lambda: leak(process.host.default.machine._storage))

    violation = run_case(quiet_case(LONG_SEED), attach).violation
    assert (violation.kind, violation.node) == ("leftover", 2)
    assert name in violation.detail
    assert simulations[0].world.now_ns < 2 * aftermath.PATIENCE_NS


def test_idle_shard_closes_a_snapshot_that_nobody_reads():
    opened = []

    def attach(simulation):
        process, world = simulation.cluster.processes[2], simulation.world

        def begin_transfer():
            host = process.host
            process.deliver(
                process.generation, host.jobs.queue_snapshot_job, host.default, SnapshotRead(3, 0, b"")
            )

        world.at(SECOND_NS, process.send_command, "SET", "large", "x" * 5000)
        world.at(2 * SECOND_NS, begin_transfer)
        world.at(5 * SECOND_NS // 2, lambda: opened.append(len(process.host.default.machine._storage.sender)))

    assert run_case(replace(quiet_case(LONG_SEED), duration_ms=2500), attach).violation is None
    assert opened == [1]


def sending_requests_with_ids(count, key="once"):
    def attach(simulation):
        send = simulation.cluster.processes[2].send_command
        for sequence in range(1, count + 1):
            simulation.world.at(SECOND_NS, send, "CLIENT", "ONCE", "me", str(sequence), "SET", key, "v")

    return attach


def test_replies_beyond_the_window_of_a_request_id_are_found(monkeypatch):
    case, add = replace(quiet_case(SHORT_SEED), duration_ms=1000), Receipts.add
    assert run_case(case, sending_requests_with_ids(70)).violation is None
    monkeypatch.setattr(Receipts, "add", lambda self, new, window, size: add(self, new, window + 1, size))
    assert "keeps old replies" in run_case(case, sending_requests_with_ids(70)).violation.detail


def test_channel_that_a_proxy_does_not_free_is_found(monkeypatch):
    monkeypatch.setattr(ProxyRequestIds, "free_channel", lambda *_: None)
    monkeypatch.setattr(aftermath, "PATIENCE_NS", 3 * SECOND_NS)
    assert "keeps abandoned tickets" in run_case(Plan(only="bystanders").case(23)).violation.detail


def test_request_id_that_a_backend_keeps_for_two_days_is_found(monkeypatch):
    case, keep = case_of(LONG_SEED, nodes=3, duration_ms=1500, protocol="engine", per_second=5), Draft._keep
    case, attach = replace(case, faults=(), settings=Settings()), sending_requests_with_ids(1, "t:once")
    assert run_case(case, attach).violation is None
    monkeypatch.setattr(Draft, "_keep", lambda self, place, data, ms: keep(self, place, data, 2 * ms))
    assert "keeps sessions in a backend" in run_case(case, attach).violation.detail
