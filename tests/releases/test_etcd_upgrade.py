"""An etcd store of the last release, and its clients, go through a rolling upgrade and its finalization."""

import json
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from tests.releases.old_sources import LAST_WITH_OLDER_FORMAT, environment_of
from tests.releases.stored_data import assert_scrub_is_clean
from tests.support.cli_output import output_of
from tests.support.etcd_endpoints import TIMEOUT_S, cluster_url, comity_endpoints
from tests.support.patroni import patroni_pair
from tests.support.waiting import until
from tools.fixtures.connections import SocketConnection

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@contextmanager
def released_endpoints():
    with comity_endpoints(Path(environment_of(LAST_WITH_OLDER_FORMAT)["PYTHONPATH"])) as endpoints:
        yield endpoints


def upgrade(endpoints):
    """Upgrade a front, the nodes and the other front, and then finalize. Yield after each step."""
    (early, late), cluster = endpoints.servers, endpoints.cluster
    url = cluster_url(cluster)

    def awaits_late_front():
        return endpoints.urls[1] in output_of("upgrade", "status", "--url", url)

    for process in (early, *cluster.nodes, late):
        if process is late:
            until("the upgrade waits for the old front", awaits_late_front)
        process.stop()
        process.package = None
        process.start()
        cluster.wait_ready(TIMEOUT_S)
        endpoints.wait_ready()
        yield
    until("the upgrade waits for no front", lambda: not awaits_late_front())
    output_of("upgrade", "finalize", "--url", url)
    yield


def test_store_keeps_its_history_leases_and_id_and_ends_up_reserved(tmp_path):
    def get(*words):
        return json.loads(endpoints.repeat("get", "--prefix", "", "-w", "json", *words))

    with released_endpoints() as endpoints:
        lease = endpoints.etcdctl("lease", "grant", "600").split()[1]
        for words in (
            "put a 1",
            "put a 2",
            f"put held v --lease {lease}",
            "put gone v",
            "del gone",
            "compact 3",
        ):
            endpoints.etcdctl(*words.split())
        exported = output_of("export", tmp_path / "dump.rdb", "--url", cluster_url(endpoints.cluster))
        assert "holds only Redis's keys" in exported
        first = get()["header"]
        history = [get(f"--rev={revision}")["kvs"] for revision in range(3, first["revision"] + 1)]
        for step, _ in enumerate(upgrade(endpoints), 1):
            endpoints.etcdctl("put", "step", str(step))
            header = get()["header"]
            assert (header["cluster_id"], header["revision"]) == (
                first["cluster_id"],
                first["revision"] + step,
            )
        assert [get(f"--rev={revision}")["kvs"] for revision in range(3, first["revision"] + 1)] == history
        with pytest.raises(OSError, match="compacted"):
            endpoints.etcdctl("get", "a", "--rev=2")
        assert "attached keys([held])" in endpoints.etcdctl("lease", "timetolive", lease, "--keys")
        with endpoints.cluster.node(1).client() as client:
            assert client.keys() == []
        with ExitStack() as stack:
            ports = [node.endpoint.redis_port for node in endpoints.cluster.nodes]
            assert_scrub_is_clean([stack.enter_context(closing(SocketConnection(port))) for port in ports])


@pytest.mark.soak
def test_patroni_keeps_its_primary():
    with released_endpoints() as endpoints, patroni_pair(endpoints.addresses) as (primary, replica):
        for step, _ in enumerate(upgrade(endpoints), 5):
            change = {"postgresql": {"parameters": {"work_mem": f"{step}MB"}}}
            until(
                "the change is stored", lambda c=change: primary.call("config", c, "PATCH"), retry_on=OSError
            )
            until(
                "it reaches the replica",
                lambda s=step: replica.sql("SHOW work_mem") == [(f"{s}MB",)],
                TIMEOUT_S,
            )
        assert primary.wait_for("primary")["timeline"] == 1
        assert "demot" not in primary.process.output().lower()
