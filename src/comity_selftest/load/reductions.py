"""The reductions of a case of the load workload. Its hardware and duration stay, because the progress checks
depend on them.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from comity.simulator.settings import Case
from comity.simulator.simulation import Result


def less_traffic(case: Case, _: Result) -> Iterator[Case]:
    """Yield the case without each part of its traffic."""
    assert case.load is not None
    traffic = case.load.traffic
    for at in range(len(traffic)):
        yield replace(case, load=replace(case.load, traffic=traffic[:at] + traffic[at + 1 :]))
