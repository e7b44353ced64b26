"""Every command that contacts a cluster works beside a bad node, or names it and a step that helps."""

import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.bad_nodes import CUT_OFF, DEAD, FAR_BEHIND, HUNG, REFUSED, STATES, cluster_with_bad_node
from tests.support.command_table.rows import ROWS
from tests.support.command_table.scene import Scene, prepare

from comity.chaos.targets.etcd import Etcd

pytestmark = pytest.mark.slow

ROWS_AT_ONCE = 5
SILENT, ANSWERING = (DEAD, HUNG), (CUT_OFF, REFUSED, FAR_BEHIND)


def sample_for(state):
    """Give each row one state in which the bad node is silent, and one in which it answers.

    The diagnoses run in every state, because their advice differs.
    """
    alike = SILENT if state in SILENT else ANSWERING
    return [
        row
        for position, row in enumerate(ROWS)
        if alike[position % len(alike)] == state or {"status", "doctor"}.intersection(row.commands)
    ]


CASES = [
    pytest.param(sample_for, 1, id="sample"),
    *(
        pytest.param(lambda _: ROWS, number, id=f"all-{number}", marks=pytest.mark.soak)
        for number in (1, 2, 3)
    ),
]


@pytest.fixture(scope="module")
def backend():
    if missing := Etcd.missing_dependency():
        pytest.skip(missing)
    with Etcd(1) as etcd:
        yield etcd.url


def failure_of(row, scene):
    try:
        row.check(scene)
        started = [" ".join(words) + " " for words in scene.history]
        assert all(any(line.startswith(f"{name} ") for line in started) for name in row.commands)
    except Exception:  # noqa: BLE001  # One run reports all rows.
        return f"--- {scene.state}: {', '.join(row.commands)}\n{traceback.format_exc(-2)}"
    return ""


def failures_in(state, chosen, number, directory, backend):
    failures = []
    directory.mkdir()
    with cluster_with_bad_node(directory, state, number, prepare) as cluster:
        for stage in sorted({row.stage for row in chosen}):
            rows = [row for row in chosen if row.stage == stage]
            scenes = [Scene(cluster, state, number, directory / row.check.__name__, backend) for row in rows]
            with ThreadPoolExecutor(ROWS_AT_ONCE) as pool:
                failures += filter(None, pool.map(failure_of, rows, scenes))
    return failures


@pytest.mark.parametrize(("rows_for", "number"), CASES)
def test_command_works_or_names_the_node_and_a_step(tmp_path, backend, rows_for, number):
    """Most of a state's time is spent waiting for the bad node, so the states run side by side."""
    with ThreadPoolExecutor(len(STATES)) as pool:
        found = pool.map(
            lambda state: failures_in(state, rows_for(state), number, tmp_path / state, backend), STATES
        )
    if failures := [failure for each in found for failure in each]:
        pytest.fail("\n".join(failures), pytrace=False)
