"""Every command that contacts a cluster works beside a bad node, or names it and a step that helps."""

import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.bad_nodes import STATES, cluster_with_bad_node
from tests.support.command_table.rows import ROWS
from tests.support.command_table.scene import Scene, prepare

from comity.chaos.targets.etcd import Etcd

pytestmark = pytest.mark.slow

ROWS_AT_ONCE = 5
CASES = [
    # Most of a state's time is spent waiting for the bad node, so CI runs the states side by side.
    pytest.param(STATES, 1, id="all-1"),
    *(pytest.param(STATES, number, id=f"all-{number}", marks=pytest.mark.soak) for number in (2, 3)),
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


def failures_in(state, number, directory, backend):
    failures = []
    directory.mkdir()
    with cluster_with_bad_node(directory, state, number, prepare) as cluster:
        for stage in sorted({row.stage for row in ROWS}):
            rows = [row for row in ROWS if row.stage == stage]
            scenes = [Scene(cluster, state, number, directory / row.check.__name__, backend) for row in rows]
            with ThreadPoolExecutor(ROWS_AT_ONCE) as pool:
                failures += filter(None, pool.map(failure_of, rows, scenes))
    return failures


@pytest.mark.parametrize(("states", "number"), CASES)
def test_command_works_or_names_the_node_and_a_step(tmp_path, backend, states, number):
    with ThreadPoolExecutor(len(states)) as pool:
        found = pool.map(lambda state: failures_in(state, number, tmp_path / state, backend), states)
    if failures := [failure for each in found for failure in each]:
        pytest.fail("\n".join(failures), pytrace=False)
