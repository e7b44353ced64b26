"""Generate the charts and tables of docs/verifying/measurements.md.

python tools/docs/measurements.py
"""

from pathlib import Path

from comity.measure.balancers import compare_balancers
from comity.measure.campaign import measure_all, measure_failovers
from comity.measure.charts import balancing, failover, pacelc
from comity.measure.failover import FailoverSummary
from comity.measure.keyspaces import KEYSPACE_MODES, Plan
from comity.measure.results import Measurement, discrepancies
from comity.simulator.campaign import cores
from comity.simulator.runtime.topologies import topology_named

DOCS = Path(__file__).resolve().parents[2] / "docs"
IMAGES = DOCS / "images"
PAGE = DOCS / "verifying" / "measurements.md"
SEEDS = range(3)
GAP_SEEDS = range(2)
DEADLINE_MS = 5_000


def pacelc_chart() -> str:
    """Write the PACELC chart and return its table. Exit if a measurement contradicts a declared guarantee."""
    topology = topology_named("three-regions")
    plans = [Plan(kind=kind, topology=topology) for kind in KEYSPACE_MODES.values()]
    measured = [each for each in measure_all(plans, SEEDS, jobs=cores()) if each is not None]
    promises = {plan.kind.name: plan.kind.guarantees(plan.replicas) for plan in plans}
    declared = {name: promise for name, promise in promises.items() if promise is not None}
    wrong = [line for each in measured for line in discrepancies(each, declared[each.kind])]
    if wrong:
        raise SystemExit("\n".join(wrong))
    (IMAGES / "pacelc.svg").write_text(pacelc(measured, declared, topology.source))
    rows = [
        "| Mode | PACELC | Read | Write | Minority: reads / writes | Max staleness | Lost | Convergence |",
        "|---|---|--:|--:|--:|--:|--:|--:|",
    ]
    for each in measured:
        promise = declared[each.kind]
        rows.append(f"| {each.kind} | P{promise.partition}/E{promise.otherwise} | {_row(each)} |")
    return "\n".join(rows)


def _row(each: Measurement) -> str:
    settled = each.minority.settled
    age = max(each.minority.whole.reads.age_ms, each.majority.whole.reads.age_ms)
    cells = (
        f"{each.steady.reads.median_ms:.1f} ms",
        f"{each.steady.writes.median_ms:.1f} ms",
        f"{100 * settled.reads.available:.0f} % / {100 * settled.writes.available:.0f} %",
        f"{age / 1000:.1f} s" if age else "none",
        str(each.lost),
        f"{each.converged_ms:.0f} ms",
    )
    return " | ".join(cells)


def gap_chart() -> str:
    """Write the failover chart and return its table."""
    topology = topology_named("lan")
    gaps: list[FailoverSummary] = []
    kinds = list(KEYSPACE_MODES.values())
    for each in measure_failovers(kinds, topology, GAP_SEEDS, deadline_ms=DEADLINE_MS, jobs=cores()):
        if isinstance(each, list):
            gaps = each
    (IMAGES / "failover-gap.svg").write_text(failover(gaps, deadline_ms=DEADLINE_MS, topology=topology.name))
    rows = ["| Mode | Killed | Longest | Median | No fault |", "|---|---|--:|--:|--:|"]
    for gap in gaps:
        figures = " | ".join(f"{value:,.0f} ms" for value in (gap.worst_ms, gap.median_ms, gap.usual_ms))
        rows.append(f"| {gap.kind} | {gap.way} | {figures} |")
    return "\n".join(rows)


def balancing_chart() -> None:
    """Write the load balancing chart."""
    (IMAGES / "balancing.svg").write_text(balancing(*compare_balancers(lambda: None, cores())))


def put(page: str, name: str, table: str) -> str:
    """Return the page with the text between the named pair of markers replaced by `table`."""
    before, rest = page.split(f"<!-- {name} -->\n", 1)
    _, after = rest.split(f"<!-- end of {name} -->", 1)
    return f"{before}<!-- {name} -->\n{table}\n<!-- end of {name} -->{after}"


if __name__ == "__main__":
    IMAGES.mkdir(exist_ok=True)
    text = put(PAGE.read_text(), "pacelc", pacelc_chart())
    PAGE.write_text(put(text, "gaps", gap_chart()))
    balancing_chart()
    print(f"{PAGE}, {IMAGES / 'pacelc.svg'}, {IMAGES / 'failover-gap.svg'}")
