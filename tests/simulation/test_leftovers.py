"""A run fails on state that outlives its retention. The named mutants in `retention` show further kinds."""

import pytest
from msgspec.structs import replace

from comity.node.clients.rate_limits import RateLimiter
from comity.replica import SnapshotRead
from comity.simulator.generate import case_of, run_case
from comity.simulator.leftovers import aftermath
from comity.units import SECOND_NS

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
