"""The ordered key index of range-partitioned keyspaces, under crashes and migrations."""

from __future__ import annotations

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
from comity.store.layout import HASH_BYTES

PLACES = (b"t:c1", b"t:k3")


def in_order(protocols: Mapping[str, AnyProtocol], members: int, wish: KeyspaceSpec) -> DesiredState:
    """Return the simulation's usual desired state, but partitioned by range."""
    wanted = desired_state_of(protocols, members, wish)
    if wish.name != NAME:
        return wanted
    return msgspec.structs.replace(wanted, partition=RANGE, starts=PLACES[: wanted.shards - 1])


@pytest.mark.parametrize(("protocol", "seed"), [("chain", 3), ("primary-backup", 5)])
def test_ordered_index_matches_stored_keys(monkeypatch: pytest.MonkeyPatch, protocol: str, seed: int) -> None:
    monkeypatch.setattr(injector, "desired_state_of", in_order)
    case = case_of(seed, nodes=3, duration_ms=3000, protocol=protocol)
    again = [fault for fault in case.faults if fault.kind != "reshape"]
    again += [Fault(at_ms=at_ms, kind="reshape", nodes=(1,), amount=at_ms) for at_ms in (600, 1700)]
    again.sort(key=lambda fault: fault.at_ms)
    held: list[Simulation] = []
    assert run_case(msgspec.structs.replace(case, faults=tuple(again)), held.append).violation is None
    found = 0
    for process in held[0].cluster.processes.values():
        for served in process.host.directory.replicas.values() if process.host is not None else ():
            context = served.machine.context if served.has_log else None
            if context is not None and context.order is not None:
                keys = sorted((place[HASH_BYTES:], cell[2]) for place, cell in context.walk())
                assert list(context.order.between(b"", b"\xff", backwards=False)) == keys
                found += len(keys)
    assert found
