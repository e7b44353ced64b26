"""The dashboard's figures leave out the key browser and the consistency probe."""

import pytest
from tests.support.memory_client import Client, started

from comity.node.status.history.sampler import Sampler
from comity.store.state.probe_keys import make_probe_key

KEYSPACES = ["SHARDS 3", "REPLICATION chain", "REPLICATION gossip", "REPLICATION quorum"]
PROBE_KEY = make_probe_key(b"k:1")


class Figures:
    """A cluster with the keyspace `k`, and what the dashboard shows of its traffic."""

    def __init__(self, options):
        self.cluster = started()
        self.application = Client(self.cluster)
        assert self.application(f"KEYSPACE CREATE k {options}") == b"OK"
        self.cluster.run(300)
        assert self.application("SET k:1 a") == b"OK"
        self.cluster.run(50)
        self.hosts = self.cluster.hosts.values()
        self.samplers = [Sampler(host.context, host.cluster_status) for host in self.hosts]
        self.history()

    def status(self):
        statuses = [host.cluster_status.local_status() for host in self.hosts]
        return {
            "clients": sum(each.clients for each in statuses),
            "commands": sum(sum(counts[1:]) for each in statuses for counts in each.latency.values()),
            "by shard": sum(group.commands for each in statuses for group in each.groups),
            "errors": sum(
                sum(each.errors.values()) - sum(each.handshake_errors.values()) for each in statuses
            ),
        }

    def history(self):
        """Return the clients, and whether there were commands and errors, in total and by keyspace."""
        samples = [sampler.take(0) for sampler in self.samplers]
        parts = (
            [each.traffic for each in samples],
            [one for each in samples for one in each.keyspaces.values()],
        )
        seen = [any(getattr(each, name) for each in part) for part in parts for name in ("ops", "errors")]
        return sum(each.clients for each in samples), seen


def browse(client):
    client("SCAN 0")
    client("GET k:1")
    client.pipeline("TYPE k:1", "TYPE k:2", "PTTL k:1", "STRLEN k:1")
    assert client("GETRANGE k:1 x y").startswith("ERR")


@pytest.mark.slow
@pytest.mark.ci_cases("SHARDS 3", "REPLICATION quorum")
@pytest.mark.parametrize("options", KEYSPACES)
def test_key_browser_changes_no_figure_but_an_application_changes_all(options):
    figures = Figures(options)
    before, (clients, _) = figures.status(), figures.history()
    browser = Client(figures.cluster, 2)
    figures.cluster.hosts[2].clients.connections[browser.connection].mark_as_own()
    browser("CONFIG SET slowlog-log-slower-than 0")
    before["by shard"] = figures.status()["by shard"]  # The node itself has written the setting.
    figures.history()
    browse(browser)
    assert (figures.status(), figures.history()) == (before, (clients, [False] * 4))
    assert [b"SCAN", b"0"] in [entry[3] for entry in browser("SLOWLOG GET -1")]

    browse(Client(figures.cluster, 2))
    assert all(count > before[name] for name, count in figures.status().items())
    assert figures.history() == (clients + 1, [True] * 4)


@pytest.mark.slow
@pytest.mark.parametrize("options", [*KEYSPACES, "REPLICAS 1 NODES 3"])
def test_probe_changes_no_figure(options):
    figures = Figures(options)
    before, (clients, _) = figures.status(), figures.history()
    probe = Client(figures.cluster, 2)
    probe("HELLO 2 SETNAME comity-probe")
    assert [probe([b"SET", PROBE_KEY, b"1"]), probe([b"GET", PROBE_KEY])] == [b"OK", b"1"]
    assert (figures.status(), figures.history()) == (before, (clients, [False] * 4))

    probe("SET k:1 b")  # Only an application sends this.
    assert figures.status()["clients"] == before["clients"] + 1
    assert figures.status()["by shard"] > before["by shard"]
