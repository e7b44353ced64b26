"""Commands and HTTP requests that worked in the first release work on real nodes."""

import http.client
import subprocess
import sys

import pytest
from tests.support.real_nodes import NodeProcess, running_cluster
from tests.support.waiting import until

from comity.chaos.ports import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def member(*words):
    command = [sys.executable, "-m", "comity.console.main", "member", *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_member_added_without_a_redis_address_can_lead_and_be_administered(tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_RAFT_ELECTION_NS", "5s")  # Only the transfer may change the leader.
    monkeypatch.setenv("COMITY_RAFT_ELECTION_MAX_NS", "10s")
    with running_cluster(tmp_path, engine="memory") as nodes:
        first = nodes.all[0]
        ports = tuple(free_ports(3))
        second = NodeProcess(tmp_path, 2, ports, engine="memory", joining=True, members=nodes.members)
        admins = ("--admin", f"127.0.0.1:{first.admin},127.0.0.1:{second.admin}")
        try:
            assert first.call("SET", "key", "value") == b"OK"
            added = member("add", 2, f"127.0.0.1:{second.peer}", *admins)
            assert (added.returncode, added.stdout) == (0, "node 2 was added as a learner\n"), added.stderr
            assert "comity member update 2" in added.stderr
            second.start().ready()
            until("node 2 is promoted", lambda: member("promote", 2, *admins).returncode == 0)
            assert member("transfer", 2, *admins).returncode == 0
            until("node 2 leads", lambda: first.status()["groups"]["default"]["leader"] == 2)

            lost = member("remove", 1, "--url", f"redis://127.0.0.1:{first.port}")
            assert (lost.returncode, "no Redis address for it" in lost.stderr) == (1, True), lost.stderr
            removed = member("remove", 1, *admins)
            assert removed.returncode == 0, removed.stderr
            assert second.call("GET", "key") == b"value"
        finally:
            second.kill()


def test_health_metrics_and_allowed_hosts_are_served_behind_a_proxy(tmp_path):
    with running_cluster(tmp_path, engine="memory", admin_hosts="Comity.Example") as nodes:
        node = nodes.leader()

        def status_of(path, host):
            connection = http.client.HTTPConnection("127.0.0.1", node.admin, timeout=10)
            try:
                connection.request("GET", path, headers={"Host": host})
                return connection.getresponse().status
            finally:
                connection.close()

        paths = ("/health", "/metrics", "/status", "/")
        assert [status_of(path, "other.example") for path in paths] == [200, 200, 421, 421]
        assert [status_of(path, "comity.example:443") for path in paths] == [200] * 4
