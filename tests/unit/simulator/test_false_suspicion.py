"""Views follow the metadata group's false failure suspicions and recover when the suspicions end."""

import msgspec
import pytest

from comity.replica import SeededRng, View
from comity.simulator.diagrams.recording import record
from comity.simulator.generate import QUICK_TURNS_US, case_of
from comity.simulator.settings import Case, Fault, Settings
from comity.simulator.sim_profiles import TRIALS, VARIANTS
from comity.simulator.simulation import Simulation


def case(protocol: str, *faults: Fault, duration_ms: int = 1500) -> Case:
    """Return a case with default settings and only the given faults."""
    usual = case_of(3, nodes=3, duration_ms=duration_ms, per_second=40, protocol=protocol)
    return msgspec.structs.replace(usual, settings=Settings(), faults=faults)


def views(simulation: Simulation) -> list[View]:
    """Run the simulation and return the views of the tested keyspace that the nodes saw."""
    seen: dict[int, View] = {}
    cluster = simulation.cluster

    def poll_views() -> None:
        for process in cluster.processes.values():
            if process.host is not None:
                found = process.host.metadata_group.catalogue.keyspaces.get("t")
                if found is not None:
                    seen.setdefault(found.view.epoch, found.view)
        cluster.world.after(10_000_000, poll_views)

    cluster.world.after(0, poll_views)
    result = simulation.run()
    assert result.violation is None
    return [seen[epoch] for epoch in sorted(seen)]


@pytest.mark.slow
def test_suspected_node_leaves_view_and_rejoins() -> None:
    found = views(Simulation(case("chain", Fault(at_ms=300, kind="suspect", nodes=(2,), duration_ms=300))))
    assert found[0].nodes == (1, 2, 3)
    assert found[1].nodes == (1, 3)
    assert found[-1].nodes == (1, 3, 2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["mistrust", "depose", "unseat"])
def test_leader_targeting_faults_depose_current_primary(kind: str) -> None:
    found = views(
        Simulation(case("primary-backup", Fault(at_ms=300, kind=kind, nodes=(3,), duration_ms=400)))
    )
    assert found[0].nodes[0] == 1
    assert 1 not in found[1].nodes
    assert sorted(found[-1].nodes) == [1, 2, 3]


@pytest.mark.slow
def test_view_is_unchanged_when_all_nodes_are_suspected() -> None:
    everyone = Fault(at_ms=300, kind="suspect", nodes=(1, 2, 3), duration_ms=500)
    assert len(views(Simulation(case("chain", everyone)))) == 1


@pytest.mark.slow
def test_banished_node_rejoins_when_faults_end() -> None:
    found = views(Simulation(case("chain", Fault(at_ms=300, kind="banish", nodes=(3,), duration_ms=60_000))))
    assert sorted(found[-1].nodes) == [1, 2, 3]


@pytest.mark.slow
def test_gossip_sessions_move_between_nodes_without_losing_increments() -> None:
    simulation = Simulation(case("gossip-sessions"))
    homes = {number: client.node for number, client in simulation.clients.items()}
    assert simulation.run().violation is None
    moved = [number for number, home in homes.items() if simulation.clients[number].node != home]
    assert len(moved) >= 3
    assert sum(certain for certain, _ in simulation.cluster.increment_counts.values()) > 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", [12, 15])
def test_returning_async_replica_progresses_after_losing_acknowledged_writes(seed: int) -> None:
    """The replica is restored from a snapshot, so its new batches must not wait for the lost ones."""
    stream = SeededRng(seed, "real stragglers")
    nodes = stream.pick((3, 3, 4, 5))
    faults, at_ms = [], 300
    while at_ms < 3800:
        kind = stream.pick(("banish", "suspect", "depose", "crash"))
        order = stream.shuffled(list(range(1, nodes + 1)))
        targets = sorted(order[: 1 + stream.below(nodes - 1)]) if kind == "suspect" else order[:1]
        duration_ms = stream.pick((50, 500, 1200))
        faults.append(Fault(at_ms=at_ms, kind=kind, nodes=tuple(targets), duration_ms=duration_ms))
        at_ms += 1 + stream.below(500)
    settings = Settings(
        jitter_us=300,
        loss=0.02,
        bounds={"log_bytes": 4096, "flush_bytes": 2048},
        job_us=(5000, 60_000),
        options={"keep_log_bytes": 1, "max_log_bytes": 2000, "max_append_bytes": 400},
        loop_us=stream.pick((QUICK_TURNS_US, (20, 1500))),
    )
    usual = case_of(seed, nodes=nodes, duration_ms=4000, per_second=100, protocol="primary-backup-async")
    result = Simulation(msgspec.structs.replace(usual, settings=settings, faults=tuple(faults))).run()
    assert result.violation is None


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["primary-backup-async", "gossip", "quorum", "chain-registers"])
def test_simulation_of_any_protocol_can_be_recorded(protocol: str) -> None:
    assert protocol in {*TRIALS, *VARIANTS}
    recording = record(case(protocol, duration_ms=400))
    assert recording.result.violation is None
    assert recording.frames
