"""Keys that a release has stored in PostgreSQL and etcd outlive an upgrade, and then all its nodes."""

import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
from tests.releases.old_sources import FORMATS, LAST, SIXTH, environment_of
from tests.releases.stored_data import format_in_force
from tests.support.real_nodes import Nodes, running_cluster
from tests.support.waiting import until
from tools.fixtures.backend_rows import READS, WRITES
from tools.fixtures.connections import SocketConnection

from comity.chaos.targets.etcd import Etcd
from comity.chaos.targets.postgresql import PostgreSQL
from comity.formats.versions import SUPPORTED

pytestmark = [pytest.mark.slow, pytest.mark.processes]

BACKENDS = {"postgresql": PostgreSQL, "etcd": Etcd}
"""By the name of their keyspace."""


@pytest.fixture
def urls():
    for kind in BACKENDS.values():
        if missing := kind.missing_dependency():
            pytest.skip(missing)
    with ExitStack() as stack:
        yield {name: stack.enter_context(kind(1)).url for name, kind in BACKENDS.items()}


@pytest.fixture
def cluster(release, size, tmp_path):
    released, nodes = environment_of(release), Nodes(tmp_path, size)
    with ExitStack() as stack:
        for node in nodes.all:
            node.environment = released
            stack.callback(node.start().kill)
        for node in nodes.all:
            wait_for_format(node.ready(), FORMATS[release])
        yield nodes


def connect(node):
    return closing(SocketConnection(node.port))


def wait_for_format(node, number):
    with connect(node) as connection:
        until(f"format {number}", lambda: format_in_force(connection) == number)


def in_both(node, commands):
    """Send commands for the keyspace `far` to that of each backend, and return the replies."""
    with connect(node) as connection:
        return [
            connection.require(*each.replace("far:", f"{name}:").split())
            for name in BACKENDS
            for each in commands
            if "far:" in each
        ]


@contextmanager
def counting_at(nodes, counts):
    """Increment a counter in each backend from all `nodes` at once, and add the replies to `counts`."""
    stop = threading.Event()

    def count(node):
        while True:
            counts.append(in_both(node, ["INCR far:count"]))
            if stop.wait(0.1):
                return

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(count, node) for node in nodes]
        try:
            yield
        finally:
            stop.set()
            for writer in writers:
                writer.result()


def states(node, urls):
    return [
        each["state"] for url in urls.values() for each in json.loads(node.call("KEYSPACE", "STORED", url))
    ]


def stop_and_open(cluster, counts, check):
    assert [node.stop() for node in cluster.all] == [0] * len(cluster.all)
    for node in cluster.all:
        node.environment = {}
        node.start()
    for node in cluster.all:
        wait_for_format(node.ready(), SUPPORTED.newest)
    cluster.settle()
    check()


def roll_and_finalize(cluster, counts, check):
    first = cluster.all[0]
    upgrade_and_rollback = [(first, {}), (first, first.environment)]
    for node, environment in [*upgrade_and_rollback, *((each, {}) for each in cluster.all)]:
        with counting_at([each for each in cluster.all if each is not node], counts):
            assert node.stop() == 0
            node.environment = environment
            node.start().ready()
            cluster.settle()
        check()
    with counting_at(cluster.all, counts):
        until("the finalization", lambda: first.call("COMITY.FINALIZE") == SUPPORTED.newest)


@pytest.mark.parametrize(
    ("release", "size", "upgrade"),
    [
        (SIXTH, 1, stop_and_open),
        pytest.param(SIXTH, 3, stop_and_open, marks=pytest.mark.soak),
        pytest.param(LAST, 3, roll_and_finalize, marks=pytest.mark.soak),
    ],
)
def test_released_rows_outlive_an_upgrade_and_the_loss_of_all_nodes(urls, cluster, upgrade, tmp_path):
    def check():
        counts.extend(in_both(each, ["INCR far:count"]) for each in cluster.all)
        assert [in_both(each, READS) for each in cluster.all] == [expected] * len(cluster.all)

    first, counts = cluster.all[0], []
    for name, url in urls.items():
        cluster.change("KEYSPACE", "CREATE", name, "REPLICATION", "engine", "URL", url, "SHARDS", 2)
    in_both(first, WRITES)
    expected = in_both(first, READS)
    counts.append(in_both(first, ["INCR far:count"]))

    upgrade(cluster, counts, check)
    until("the descriptions", lambda: states(first, urls) == ["live"] * 2)
    check()
    for node in cluster.all:
        node.kill()
        shutil.rmtree(node.data)

    with running_cluster(tmp_path) as new:
        (node,) = new.all
        wait_for_format(node, SUPPORTED.newest)
        for name, url in urls.items():
            new.change("KEYSPACE", "ATTACH", name, "URL", url)
        assert in_both(node, READS) == expected
        counts.append(in_both(node, ["INCR far:count"]))
    for replies in zip(*counts, strict=True):
        assert sorted(replies) == list(range(1, len(counts) + 1))
