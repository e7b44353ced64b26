"""Well-known libraries run unmodified through seeded faults. The manual's table of them is made from `ROWS`.

CI runs the first seeds. `pytest -s tests/simulation/test_library_seeds.py` runs all, and prints their counts.
"""

import re
from collections import Counter
from pathlib import Path

import pytest
from tests.simulation import services

from comity.blocks import SimulatedCluster

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/reference/test-evidence.md"
SEEDS = range(1, 51)
IN_CI = 2
ROWS = {
    services.with_fastapi: "{FastAPI}, {uvicorn} and {httpx}",
    services.with_aiohttp: "{aiohttp}",
    services.with_flask: "{Flask}, {Werkzeug} and {requests}",
    services.with_django: "{Django}",
    services.with_sqlalchemy: "{SQLAlchemy} on SQLite",
    services.with_huey: "{Huey}",
    services.with_rq: "{RQ}",
}


@pytest.mark.parametrize("program", ROWS)
@pytest.mark.parametrize(
    "seeds",
    [pytest.param(SEEDS[:IN_CI], id="first"), pytest.param(SEEDS[IN_CI:], id="rest", marks=pytest.mark.soak)],
)
def test_library_keeps_its_promise_through_faults(program, seeds, tmp_path):
    counts = Counter()
    for seed in seeds:
        cluster, folder = SimulatedCluster(seed=seed), tmp_path / str(seed)
        folder.mkdir()
        try:
            counts += cluster.run_async(program(cluster, folder), timeout_s=90)
        except Exception as error:
            error.add_note(f"in seed {seed}, after {cluster.faults()}")
            raise
    print(program.__name__, dict(counts))
    assert counts["acknowledged"] > counts["failed"] > 0


def with_version(match):
    lock = (ROOT / "requirements-dev.lock").read_text()
    return f"{match[1]} " + re.search(rf"(?im)^{match[1]}==(\d+\.\d+)", lock)[1]


def test_manual_lists_the_libraries_that_run(rewrite):
    head = "| Libraries | What the test checks |\n|---|---|\n"
    rows = "".join(f"| {names} | {program.__doc__} |\n" for program, names in ROWS.items())
    rows = re.sub(r"{(.*?)}", with_version, rows)
    before, _, after = PAGE.read_text().partition(head)
    expected = "".join([before, head, rows, after[after.index("\n\n") + 1 :]])
    if rewrite:
        PAGE.write_text(expected)
    assert PAGE.read_text() == expected, "run this test with --rewrite"
