"""A node misses the last release's finalization, and returns with this version on data below the floor."""

import json
from pathlib import Path

import pytest
from tests.releases.old_sources import FORMATS, LAST, TENTH, environment_of
from tests.releases.stored_data import TODAY
from tools.fixtures.cluster import Cluster
from tools.fixtures.connections import wait_for
from tools.fixtures.contents import format_in_force
from tools.fixtures.program import Program

from comity.chaos.ports import free_ports
from comity.formats.versions import FLOOR

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def has_met_all(node):
    status = json.loads(node.call("COMITY.STATUS"))
    return all(status["links"].values()) and len(status["links"]) == 2


def test_node_joins_in_the_format_of_its_cluster_and_can_be_rolled_back(tmp_path):
    old, previous = (Program(source=Path(environment_of(each)["PYTHONPATH"])) for each in (TENTH, LAST))
    with Cluster(old, tmp_path, free_ports(6)) as cluster:
        nodes = cluster.start()
        wait_for("the old format", lambda: all(format_in_force(each) == FORMATS[TENTH] for each in nodes))
        cluster.stop()
        cluster.program = previous
        first, *_ = cluster.start()
        for each in cluster.redis_ports:  # A node answers only once it is linked to its leader.
            wait_for("a write", lambda each=each: cluster.connect(each).call("SET", "before", "1") == "OK")
        wait_for("node 1 has met the others", lambda: has_met_all(first))
        cluster.pause_node(3)
        wait_for(
            "the finalization", lambda: first.call("COMITY.FINALIZE") and format_in_force(first) == FLOOR
        )
        cluster.kill_node(3)
        for program, key in (TODAY, "joined"), (previous, "rolled back"):
            cluster.launch(3, program)
            cluster.wait_until_ready(3)
            third = cluster.connect(3)
            wait_for("a write", lambda third=third, key=key: third.call("SET", key, "1") == "OK")
            assert (format_in_force(third), first.call("GET", key)) == (FLOOR, "1")
            cluster.stop_nodes(3)
        assert "Upgraded the data of an old release" in cluster.log(3)
