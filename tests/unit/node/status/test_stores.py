"""A cluster with a full etcd store is never healthy, and its status says when revisions are long."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.verdicts import dashboard_verdict

from comity.node.status.problems import PROBLEM, WARNING
from comity.node.status.verdict import HEALTHY
from comity.observe.metrics import render

VALUE = "x" * 4000


@pytest.fixture
def client():
    client = Client(started(1))
    assert client("KEYSPACE CREATE etcd SPAREDFROM all") == OK
    assert client("REV.OPEN etcd:map cluster 0 NEW")[0] == 1
    return client


def problems(client):
    found = dashboard_verdict(client.cluster, 1).problems
    return {each.name: each.level for each in found if each.subject == "keyspace etcd"}


@pytest.mark.parametrize(
    "limit", ["REV.TICK etcd:map STORE QUOTA 100000", "CONFIG SET etcd:maxmemory 100000"]
)
def test_store_warns_before_it_is_full_and_still_deletes_when_it_is(client, limit):
    client(limit)
    stages = [problems(client)]
    while isinstance(client(f"REV.PUT etcd:map a {VALUE}"), list):
        if (now := problems(client)) != stages[-1]:
            stages.append(now)
    assert stages == [{}, {"store-full-soon": WARNING}, {"store-full": PROBLEM}]
    assert dashboard_verdict(client.cluster, 1).state != HEALTHY
    assert 'comity_store_full{keyspace="etcd"} 1.0' in render(client.cluster.hosts[1])
    client.cluster.run(12_000)
    assert "store-full keyspace etcd" in client.cluster.hosts[1].metadata_group.catalogue.alerts

    revision = client("REV.TXN etcd:map IF a MOD > 0 THEN DELETE a ELSE RANGE a")[0]
    client(f"REV.COMPACT etcd:map {revision}")
    client.cluster.run(12_000)
    client("REV.TICK etcd:map")
    assert problems(client) == {}


def test_status_names_long_revisions_until_the_store_is_renumbered(client):
    client(["REV.MPUT", "etcd:map", *(str(number // 2) for number in range(2000))])
    client("REV.PUT etcd:map last v")
    assert problems(client) == {}
    client("REV.JUMP etcd:map LONG")
    assert problems(client) == {"revisions-long": WARNING}
    client("REV.JUMP etcd:map RENUMBER")
    assert problems(client) == {"store-renumbering": PROBLEM}
    while client("REV.JUMP etcd:map RENUMBER")[1]:
        pass
    assert problems(client) == {}
