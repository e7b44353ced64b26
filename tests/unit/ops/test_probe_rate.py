"""The probe keeps its rate, slows down only on an idle cluster, and follows changes of the membership."""

import json
from collections import Counter
from copy import deepcopy

import pytest
from tests.support.cli_output import output_of
from typer.testing import CliRunner

from comity.cli.main import application
from comity.ops.node_status import NodeStatus, NoNodeReachableError
from comity.ops.probe import runner as runner_module
from comity.ops.probe.runner import MAX_IDLE_ROUND_S, MAX_SLEEP_S, REFRESH_INTERVAL_S, ProbeRunner
from comity.ops.probe.sessions import DefiniteFailureError, Session

RATE, IDLE_RATE = 10.0, 0.5
BURST = 10
"""The operations in each burst of the fake cluster."""


class FakeCluster:
    """Replaces the runner's clock, its connections and the bursts of its keyspace probes."""

    def __init__(self, monkeypatch, directory):
        self.now_s = 1000.0
        self.directory = directory
        self.keyspaces = ["default"]
        self.statuses = {}
        self.addresses = {}
        self.bursts = Counter()
        self.verdicts = Counter()
        self.discoveries = 0
        self.operations_fail = False
        for node in (1, 2, 3):
            self.add_node(node)
        monkeypatch.setattr(runner_module, "time", self)
        monkeypatch.setattr(runner_module, "query_members", self.query_members)
        monkeypatch.setattr(Session, "execute", lambda session, *words: self.execute(session.node, words))
        monkeypatch.setattr(runner_module.KeyspaceProbe, "burst", lambda probe, *_: self.burst(probe))

    def add_node(self, node):
        self.addresses[str(node)] = {"redis": f"node{node}:1"}
        self.statuses[node] = {
            "node": node,
            "incarnation": 1,
            "ready": True,
            "commands": 0,
            "links": {"9": True},
            "addresses": self.addresses,
            "catalogue": {"version": 1},
            "groups": {"default": {"leader": 1, "term": 1, "applied": 0}},
        }

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        assert seconds <= MAX_SLEEP_S
        self.now_s += seconds

    def query_members(self, *_):
        self.discoveries += 1
        if not self.statuses:
            raise NoNodeReachableError
        return [
            NodeStatus(int(node), at["redis"], deepcopy(self.statuses.get(int(node))))
            for node, at in self.addresses.items()
        ]

    def execute(self, node, words):
        if node not in self.statuses:
            raise DefiniteFailureError
        if words[0] == "COMITY.VERDICT":
            self.verdicts[node] += 1
        if words[0] == "KEYSPACE":
            return [(name, "raft", "linearizable", "active") for name in self.keyspaces]
        return json.dumps(self.statuses[node])

    def burst(self, probe):
        self.bursts[probe.name] += 1
        probe.failures += self.operations_fail
        for status in self.statuses.values():
            status["groups"]["default"]["applied"] += 2
        return BURST

    def start(self, idle_rate=IDLE_RATE):
        self.runner = ProbeRunner("", RATE, [], self.directory, pytest.fail, idle_rate)
        self.rate_during(20)

    def rate_during(self, seconds):
        self.bursts.clear()
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            self.runner.step()
        return BURST * self.bursts.total() / seconds


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    return FakeCluster(monkeypatch, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("idle_rate", "expected"), [(None, RATE), (IDLE_RATE, IDLE_RATE)])
def test_idle_cluster_is_probed_at_the_idle_rate_only_if_one_is_given(cluster, idle_rate, expected):
    cluster.start(idle_rate)
    assert cluster.rate_during(100) == expected
    assert cluster.discoveries == 1, "refreshes reuse the open connections"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "change",
    [
        {"commands": 1},
        {"incarnation": 2},
        {"catalogue": {"version": 2}},
        {"groups": {"default": {"leader": 2, "term": 1, "applied": 0}}},
        {"groups": {"default": {"leader": 1, "term": 2, "applied": 0}}},
    ],
)
def test_change_on_one_node_restores_the_full_rate_for_a_while(cluster, change):
    cluster.start()
    cluster.statuses[2] |= change
    cluster.rate_during(REFRESH_INTERVAL_S + MAX_SLEEP_S)
    assert cluster.rate_during(4) == RATE
    cluster.rate_during(20)
    assert cluster.rate_during(100) == IDLE_RATE


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "fault",
    [
        lambda cluster: cluster.statuses[2].update(ready=False),
        lambda cluster: cluster.statuses[2].update(links={"9": False}),
        lambda cluster: cluster.statuses.pop(2),
        lambda cluster: cluster.statuses.clear(),
        lambda cluster: setattr(cluster, "operations_fail", True),
    ],
    ids=["not ready", "link down", "node down", "all down", "operations fail"],
)
def test_cluster_with_a_lasting_fault_is_never_idle(cluster, fault):
    cluster.start()
    fault(cluster)
    cluster.rate_during(BURST / IDLE_RATE)
    assert cluster.rate_during(60) == RATE


@pytest.mark.slow
def test_idle_rate_still_checks_each_of_many_keyspaces_regularly(cluster):
    cluster.keyspaces += [f"k{number}" for number in range(9)]
    cluster.start()
    assert cluster.rate_during(MAX_IDLE_ROUND_S) < RATE
    assert sorted(cluster.bursts) == cluster.keyspaces


@pytest.mark.slow
def test_refresh_follows_added_and_replaced_members(cluster):
    cluster.start()
    cluster.add_node(4)
    cluster.runner.refresh()
    assert [session.node for session in cluster.runner.nodes] == [1, 2, 3, 4]
    del cluster.addresses["2"]
    cluster.add_node(5)
    cluster.runner.refresh()
    assert [session.node for session in cluster.runner.nodes] == [1, 3, 4, 5]


@pytest.mark.parametrize("idle_rate", ["11", "nan"])
def test_idle_rate_above_the_rate_is_rejected(cluster, idle_rate):
    result = CliRunner().invoke(application({"probe"}), ["probe", "--idle-rate", idle_rate])
    assert result.exit_code == 2
    assert "--idle-rate" in result.output


@pytest.mark.slow
def test_violation_is_reported_although_a_verdict_was_just_sent(cluster, monkeypatch):
    cluster.start(None)
    cluster.runner.on_violation = lambda probe: None
    monkeypatch.setattr(runner_module, "REPORT_INTERVAL_S", 3600.0)
    cluster.verdicts.clear()
    cluster.rate_during(5)
    assert not cluster.verdicts
    monkeypatch.setattr(runner_module.KeyspaceProbe, "check", lambda probe: False)
    cluster.rate_during(5)
    assert sorted(cluster.verdicts) == [1, 2, 3]


def test_violation_sets_the_exit_status_although_a_signal_interrupts_its_report(cluster, monkeypatch):
    def check(probe):
        probe.analysis = object()
        raise KeyboardInterrupt

    monkeypatch.setattr(runner_module.KeyspaceProbe, "check", check)
    output_of("probe", "--url", "redis://node1:1", "--keep", cluster.directory, code=1)
