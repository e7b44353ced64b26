"""What each release has stored in real PostgreSQL and etcd servers opens whole."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.releases.old_sources import FORMATS, RELEASES, environment_of
from tests.releases.stored_data import TODAY, assert_contents, assert_newest_format, change_every_keyspace
from tools.fixtures import contents, workload
from tools.fixtures.cluster import Cluster
from tools.fixtures.connections import wait_for
from tools.fixtures.program import Program

from comity.chaos.ports import free_ports
from comity.chaos.targets.etcd import Etcd
from comity.chaos.targets.postgresql import PostgreSQL
from comity.formats.versions import FLOOR

pytestmark = [pytest.mark.slow, pytest.mark.processes]

BACKENDS = {"postgresql": PostgreSQL, "etcd": Etcd}
OLDEST, *LATER = RELEASES[1:]
"""The first release had no external backends."""


@pytest.mark.parametrize("release", [OLDEST, *(pytest.param(each, marks=pytest.mark.soak) for each in LATER)])
def test_rows_of_a_killed_node_keep_every_key_and_take_writes(release, tmp_path):
    for kind in BACKENDS.values():
        if missing := kind.missing_dependency():
            pytest.skip(missing)
    old = Program(source=Path(environment_of(release)["PYTHONPATH"]))
    with ExitStack() as stack:
        urls = {name: stack.enter_context(kind(1)).url for name, kind in BACKENDS.items()}
        cluster = stack.enter_context(Cluster(old, tmp_path, free_ports(2)))
        nodes = cluster.start()
        wait_for("the old format", lambda: contents.format_in_force(nodes[0]) == FORMATS[release])
        for name, url in urls.items():
            nodes[0].require("KEYSPACE", "CREATE", name, "REPLICATION", "engine", "URL", url)
            wait_for(name, lambda name=name: name in contents.describe_keyspaces(nodes[0]))
        once = [each for turn in (1, 2) for each in workload.write(nodes, list(urls), turn, large=False)]
        expected = contents.describe(nodes, once)
        assert {f"{name}:1-{kind}" for name in urls for kind in ("string", "hash")} <= expected["keys"].keys()
        cluster.kill()

        cluster.program = TODAY
        nodes = cluster.start()
        assert_contents(nodes, expected)
        if FORMATS[release] < FLOOR:
            assert_newest_format(nodes)
        assert_contents(nodes, change_every_keyspace(nodes[0], expected))
