"""Successful logins share writes of the audit log, without delaying or reordering other lines."""

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.node.clients.audit import LOGIN, LOGIN_INTERVAL_NS
from comity.units import MILLISECOND_NS


class AuditedCluster(Cluster):
    def __init__(self):
        self.writes = []
        super().__init__(1)

    def configured(self, config):
        return msgspec.structs.replace(config, audit=True)

    def turned(self, node, turn):
        if logins := [line.allowed for line in turn.audit if line.kind == LOGIN]:
            self.writes.append(logins)

    def log_in(self, password="secret"):
        self.send(1, self.connect(1), ("AUTH", "app", password))


@pytest.fixture
def cluster():
    cluster = AuditedCluster()
    cluster.elect()
    assert cluster.call(1, ("ACL", "SETUSER", "app", "on", ">secret")) == b"+OK\r\n"
    cluster.run(100)
    for _ in range(3):
        cluster.log_in()
    assert cluster.writes == [[True]]
    return cluster


def test_later_logins_share_one_write_within_the_interval(cluster):
    cluster.run(LOGIN_INTERVAL_NS // MILLISECOND_NS + 1)
    assert cluster.writes == [[True], [True, True]]


def test_failed_login_is_written_at_once_behind_the_waiting_ones(cluster):
    cluster.log_in("wrong")
    assert cluster.writes == [[True], [True, True, False]]


def test_stopping_node_writes_the_waiting_logins(cluster):
    cluster.hosts[1].stop()
    cluster.turn(1)
    assert cluster.writes == [[True], [True, True]]


def test_no_login_waits_if_the_log_is_required(cluster):
    assert cluster.call(1, ("CONFIG", "SET", "comity-audit-failure", "refuse")) == b"+OK\r\n"
    cluster.writes.clear()
    cluster.log_in()
    cluster.log_in()
    assert cluster.writes == [[True], [True]]
