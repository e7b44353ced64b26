"""Every replication mode keeps its guarantee while nodes withdraw because their disks hang, and return."""

from typing import Any

import pytest
from msgspec.structs import replace

from comity.node.control.disk_stalls import DiskStalls
from comity.simulator.faults.hung_disk import HUNG_DISK, SHORT_STALL_NS
from comity.simulator.generate import case_of, run_case
from comity.simulator.scenario import Choice
from comity.simulator.settings import Fault
from comity.simulator.sim_profiles import TRIALS

pytestmark = pytest.mark.slow

FAULTS = (
    Fault(at_ms=200, kind=HUNG_DISK, nodes=(1,), duration_ms=1500),
    Fault(at_ms=2300, kind=HUNG_DISK, nodes=(2,), duration_ms=1500),
    Fault(at_ms=3000, kind=HUNG_DISK, nodes=(3,), duration_ms=600),
    Fault(at_ms=3400, kind="crash", nodes=(2,), duration_ms=100),
)


@pytest.mark.parametrize("profile", TRIALS)
def test_guarantee_holds_while_disks_hang(profile: str, monkeypatch: pytest.MonkeyPatch) -> None:
    withdrawn, on_ages = set(), DiskStalls.on_ages

    def recording(stalls: DiskStalls, ages_ns: Any) -> None:
        on_ages(stalls, ages_ns)
        if stalls.context.withdrawn:
            withdrawn.add(stalls.context.node)

    monkeypatch.setattr(DiskStalls, "on_ages", recording)
    case = Choice(only=frozenset({HUNG_DISK})).applied(
        case_of(0, nodes=3, duration_ms=4000, protocol=profile)
    )
    assert case.settings.bounds["stall_ns"] == SHORT_STALL_NS
    assert run_case(replace(case, faults=FAULTS)).violation is None
    assert withdrawn >= {1, 2}
