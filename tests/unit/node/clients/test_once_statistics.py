"""A command inside CLIENT ONCE is counted, shown and audited as itself."""

import re

import pytest
from msgspec.structs import replace
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.node.clients.trace_sampler import KEY_SAMPLE_INTERVAL


class AuditedCluster(Cluster):
    def __init__(self):
        self.audit_lines = []
        super().__init__(1)

    def configured(self, config):
        return replace(config, audit=True)

    def turned(self, node, turn):
        self.audit_lines += turn.audit


@pytest.fixture
def client():
    client = Client(settled_cluster(AuditedCluster()))
    assert client("CONFIG RESETSTAT") == OK
    return client


def once(*commands):
    return [f"CLIENT ONCE me {number} {command}" for number, command in enumerate(commands, 1)]


def counts(client):
    """Return (calls, rejected, failed) by command, and check that the latency metrics agree."""
    text = Client(client.cluster)("INFO commandstats").decode()
    rows = re.findall(r"cmdstat_(\w+):calls=(\d+),.*rejected_calls=(\d+),failed_calls=(\d+)", text)
    found = {name: tuple(map(int, row)) for name, *row in rows if name not in ("config", "info")}
    timed = client.cluster.hosts[1].metrics.latency
    assert "client" not in timed
    assert all(timed[name].count == calls for name, (calls, _, _) in found.items() if name in timed)
    return found


@pytest.mark.parametrize("path", ["alone", "pipelined", "direct"])
def test_calls_failures_and_latencies_belong_to_the_inner_command(client, path):
    commands = once("SET k v", "INCR n", "INCR k", "LPUSH q x")
    if path == "pipelined":
        client.pipeline(*commands)
    for command in commands if path != "pipelined" else ():
        if path == "direct":
            client.cluster.hosts[1].client_input.on_chunks({client.connection: encode(command.split())})
            client.cluster.turn(1)
        else:
            client.send(command)
        assert len(client.receive()) == 1
    assert counts(client) == {"set": (1, 0, 0), "incr": (2, 0, 1), "lpush": (1, 0, 0)}
    assert {"set", "incr", "lpush"} <= client.cluster.hosts[1].metrics.latency.keys()


def test_transactions_flushes_and_rejections_belong_to_the_inner_command(client):
    assert client.pipeline("MULTI", "INCR n", "CLIENT ONCE me 1 EXEC")[-1] == [1]
    assert client("CLIENT ONCE me 2 FLUSHALL") == OK
    assert client("CONFIG SET maxmemory 1") == OK
    assert client("CLIENT ONCE me 3 SET k v").startswith("OOM")
    found = counts(client)
    assert (found["exec"], found["flushall"], found["set"]) == ((1, 0, 0), (1, 0, 0), (0, 1, 0))
    assert "client" not in found


def test_monitor_slow_log_and_traces_show_the_inner_command(client):
    assert client("CONFIG SET slowlog-log-slower-than 0 comity-trace-one-in 1") == OK
    monitor = Client(client.cluster)
    assert monitor("MONITOR") == OK
    assert client("CLIENT ONCE me 1 SET k v") == OK
    assert monitor.receive()[0].endswith(b'] "SET" "k" "v"')
    assert client("SLOWLOG GET 1")[0][3] == [b"SET", b"k", b"v"]
    spans = [span.name for span in client.cluster.hosts[1].context.tracer._ended]
    assert "SET" in spans
    assert "CLIENT" not in spans


def test_audit_log_selects_each_command_of_a_pipeline_by_its_own_name_and_keys(client):
    assert client("CONFIG SET comity-audit-commands incr=pay:*") == OK
    client.pipeline(*once("SET pay:0 v", "INCR pay:1", "INCR other"))
    client.pipeline("SET pay:0 v", "INCR pay:2")
    assert re.findall(r"\w+ pay:\d|incr other", str(client.cluster.audit_lines)) == [
        "incr pay:1",
        "incr pay:2",
    ]


def test_large_key_is_found_through_the_inner_command(client):
    assert client("SETRANGE big 100000 x") == 100001
    for command in once(*["SETRANGE big 0 y"] * (KEY_SAMPLE_INTERVAL + 1)):
        client.send(command)
        client.cluster.run(1)
    assert [each.key for each in client.cluster.hosts[1].clients.sampler.hot_keys.report()] == ["big"]
