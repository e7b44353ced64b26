"""The reductions of a case of the bystander workload. Its faults and times stay, because they decide which
clients must be served.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from comity.simulator.settings import Case
from comity.simulator.simulation import Result


def fewer_operations(case: Case, _: Result) -> Iterator[Case]:
    """Yield the case without each half of its operations, then without each quarter, and so on."""
    assert case.bystanders is not None
    operations = case.bystanders.operations
    size = len(operations)
    while size := size // 2:
        for at in range(0, len(operations), size):
            kept = operations[:at] + operations[at + size :]
            yield replace(case, bystanders=replace(case.bystanders, operations=kept))
