"""An operator begins a rolling upgrade of a cluster that is too old for one, goes back, and then stops it."""

import hashlib
import re
from pathlib import Path

import pytest
from tests.releases.old_sources import FORMATS, RELEASES, TENTH, environment_of
from tests.releases.stored_data import TODAY, assert_contents, assert_newest_format, assert_replicas_agree
from tests.support.waiting import until
from tools.fixtures import contents
from tools.fixtures.cluster import Cluster
from tools.fixtures.connections import wait_for
from tools.fixtures.program import Program

from comity.chaos.ports import free_ports
from comity.formats.versions import FLOOR

pytestmark = [pytest.mark.slow, pytest.mark.processes]

# The first release needs a library that this version does not install.
TOO_OLD = [
    pytest.param(release, marks=() if release == TENTH else pytest.mark.soak)
    for release in RELEASES[1:]
    if FORMATS[release] < FLOOR
]
IS_OLD = r"\(runs an earlier version\)"


def files_in(directory):
    return {
        path: path.is_file() and hashlib.sha256(path.read_bytes()).digest() for path in directory.rglob("*")
    }


def advice_of(cluster, node, awaited):
    """Wait until a node rejects commands with a text that matches `awaited`, and return that text."""

    def rejection():
        (reply,) = cluster.connect(node).send([("SET", "rejected", "1")])
        return re.search(awaited, reply["error"]) and reply["error"]

    return until(f"node {node} says {awaited!r}", rejection, retry_on=OSError, pause_s=0.2)


def go_back_and_then_stop(old, stored_format, directory):
    with Cluster(old, directory, free_ports(6)) as cluster:
        nodes = cluster.start()
        wait_for("the old format", lambda: contents.format_in_force(nodes[0]) == stored_format)
        nodes[0].require("MSET", "first", "1", "second", "2")

        cluster.stop_nodes(1)
        before = files_in(directory / "node-1")
        cluster.launch(1, TODAY)
        advice = advice_of(cluster, 1, f"waits for node 2 {IS_OLD}, node 3 {IS_OLD}")
        assert advice.startswith(f"CLUSTERDOWN this node's data has format {stored_format}")
        assert "nothing was changed. Stop all members" in advice
        wait_for("the old nodes serve", lambda: nodes[1].call("SET", "meanwhile", "3") == "OK")

        cluster.kill_node(2)  # Even a majority of new nodes must wait.
        before |= files_in(directory / "node-2")
        cluster.launch(2, TODAY)
        for node in 1, 2:
            advice_of(cluster, node, rf"waits for (node . \(has a newer log[^)]*\), )?node 3 {IS_OLD}")
        cluster.stop_nodes(1)
        cluster.kill_node(2)
        assert files_in(directory / "node-1") | files_in(directory / "node-2") == before

        cluster.launch(1)
        cluster.launch(2)
        cluster.wait_until_ready(1, 2)
        nodes = [cluster.connect(node) for node in cluster.redis_ports]
        expected = contents.describe(nodes, [])
        values = {key: replies["GET {key}"] for key, replies in expected["keys"].items()}
        assert values == {"first": "1", "second": "2", "meanwhile": "3"}

        cluster.stop()
        cluster.program = TODAY
        nodes = cluster.start()
        assert_newest_format(nodes)
        assert_contents(nodes, expected)
        assert_replicas_agree(nodes)


@pytest.mark.parametrize("release", TOO_OLD)
def test_new_nodes_change_nothing_and_give_advice_until_all_members_are_new(release, tmp_path):
    old = Program(source=Path(environment_of(release)["PYTHONPATH"]))
    go_back_and_then_stop(old, FORMATS[release], tmp_path)
