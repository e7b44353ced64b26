"""Replicas that the old release and this version have built from the same log compare as equal."""

from contextlib import closing

import pytest
from tests.releases.old_sources import FORMATS, LAST_WITH_OLDER_FORMAT, environment_of
from tests.releases.stored_data import assert_scrub_is_clean
from tests.support.real_nodes import Nodes
from tools.fixtures import workload
from tools.fixtures.connections import SocketConnection, wait_for
from tools.fixtures.contents import format_in_force

from comity.formats.versions import SUPPORTED

pytestmark = pytest.mark.processes

OLD_FORMAT = FORMATS[LAST_WITH_OLDER_FORMAT]


@pytest.mark.slow
def test_rolling_upgrade_with_writes_at_every_step_causes_no_false_alarm(tmp_path):
    released, keyspaces = environment_of(LAST_WITH_OLDER_FORMAT), ["raft", "chain", "ranged"]
    cluster = Nodes(tmp_path, 3)
    nodes = cluster.all

    def write(generation, node):
        with closing(SocketConnection(node.port)) as connection:
            workload.write([connection], keyspaces, generation)

    def upgrade(node):
        node.kill()  # This version then replays what the old release has logged.
        node.environment = {}
        node.start().ready()

    try:
        for node in nodes:
            node.environment = released
            node.start()
        for node in nodes:
            node.ready()
        with closing(SocketConnection(nodes[0].port)) as connection:
            wait_for("the old release's format", lambda: format_in_force(connection) == OLD_FORMAT)
            for keyspace in keyspaces:
                assert workload.create_keyspaces(connection, [keyspace])
                cluster.settle()
        write(1, nodes[0])
        assert nodes[1].stop() == 0  # This replica keeps the records that the old release has flushed.
        nodes[1].start().ready()
        upgrade(nodes[0])
        write(2, nodes[2])
        upgrade(nodes[1])
        upgrade(nodes[2])
        with (
            closing(SocketConnection(nodes[0].port)) as one,
            closing(SocketConnection(nodes[1].port)) as two,
            closing(SocketConnection(nodes[2].port)) as three,
        ):
            wait_for("the upgrade is finalized", lambda: one.call("COMITY.FINALIZE") == SUPPORTED.newest)
            wait_for("the newest format", lambda: format_in_force(two) == format_in_force(three) > OLD_FORMAT)
            workload.write([one, two, three], keyspaces, 3, large=False)
            assert_scrub_is_clean([one, two, three])
    finally:
        for node in nodes:
            node.kill()
