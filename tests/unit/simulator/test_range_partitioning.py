"""The ordered key index of range-partitioned keyspaces, under crashes and migrations."""

from collections.abc import Mapping

import msgspec
import pytest

from comity.keyspaces.catalogue import DesiredState
from comity.keyspaces.creation import KeyspaceSpec, desired_state_of
from comity.keyspaces.options import AnyProtocol
from comity.placement import RANGE
from comity.simulator.faults import injector
from comity.simulator.generate import case_of, run_case
from comity.simulator.settings import Fault
from comity.simulator.sim_profiles import NAME
from comity.simulator.simulation import Simulation
from comity.store.engines.layout import HASH_BYTES

SPLIT_POINTS = (b"t:c1", b"t:k3")


def range_partitioned_state(
    protocols: Mapping[str, AnyProtocol], members: int, spec: KeyspaceSpec
) -> DesiredState:
    """Return the simulation's usual desired state, but partitioned by range."""
    wanted = desired_state_of(protocols, members, spec)
    if spec.name != NAME:
        return wanted
    return msgspec.structs.replace(wanted, partition=RANGE, starts=SPLIT_POINTS[: wanted.shards - 1])


@pytest.mark.slow
@pytest.mark.parametrize(("protocol", "seed"), [("chain", 3), ("primary-backup", 5)])
def test_ordered_index_matches_stored_keys(monkeypatch: pytest.MonkeyPatch, protocol: str, seed: int) -> None:
    monkeypatch.setattr(injector, "desired_state_of", range_partitioned_state)
    case = case_of(seed, nodes=3, duration_ms=3000, protocol=protocol)
    faults = [fault for fault in case.faults if fault.kind != "reshape"]
    faults += [Fault(at_ms=at_ms, kind="reshape", nodes=(1,), amount=at_ms) for at_ms in (600, 1700)]
    faults.sort(key=lambda fault: fault.at_ms)
    simulations: list[Simulation] = []
    assert run_case(msgspec.structs.replace(case, faults=tuple(faults)), simulations.append).violation is None
    found = 0
    for process in simulations[0].cluster.processes.values():
        for group in process.host.router.replicas.values() if process.host is not None else ():
            context = group.machine.context if group.has_log else None
            if context is not None and context.ordered_index is not None:
                keys = sorted((place[HASH_BYTES:], cell[2]) for place, cell in context.walk())
                assert list(context.ordered_index.between(b"", b"\xff", backwards=False)) == keys
                found += len(keys)
    assert found
