"""The fault schedule of a run. It depends only on the settings, never on the program's behaviour."""

from collections.abc import Iterator, Sequence

from comity.replica import SeededRng
from comity.workbench.settings import Fault, Settings


def plan(settings: Settings) -> Iterator[Fault]:
    """Yield the run's faults, with a fault-free period around each generated one. Every requested kind
    occurs.
    """
    yield from settings.schedule
    if not settings.fault_kinds:
        return
    stream = SeededRng(settings.seed, "faults")
    kinds = stream.shuffled(settings.fault_kinds)
    turns = max(len(kinds), round(settings.seconds / settings.fault_seconds / 2))
    length = settings.seconds / turns
    for turn in range(turns):
        kind, nodes = kinds[turn % len(kinds)], stream.shuffled(settings.names)
        max_nodes = len(nodes) // 2 if kind == "partition" else max(1, (len(nodes) - 1) // 2)
        count = stream.between(1, max_nodes)
        shape = stream.pick(("split", "split", "bridge", "one way")) if kind == "partition" else ""
        others = nodes[count + 1 :] if shape == "bridge" else []
        begin, end = ((turn + share + 0.2 * stream.unit()) * length for share in (0.15, 0.65))
        yield Fault(kind, begin, end, tuple(sorted(nodes[:count])), tuple(sorted(others)), shape == "one way")


def _others(fault: Fault, names: Sequence[str]) -> Sequence[str]:
    return fault.others or [name for name in names if name not in fault.nodes]


def cut_links(fault: Fault, names: Sequence[str]) -> set[tuple[str, str]]:
    """Return the (sender, receiver) links that a partition cuts."""
    links = {(node, other) for node in fault.nodes for other in _others(fault, names)}
    return links if fault.one_way else links | {(other, node) for node, other in links}


def describe_fault(fault: Fault, names: Sequence[str]) -> str:
    """Describe which nodes a fault affects."""
    nodes = " ".join(fault.nodes)
    if fault.kind != "partition":
        return nodes
    return (
        f"{nodes} {'cannot send to' if fault.one_way else 'cut off from'} {' '.join(_others(fault, names))}"
    )
