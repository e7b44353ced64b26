"""Every part that checks its keyspace tells an outage from a risk, and lets the user accept the risk."""

from types import SimpleNamespace

import pytest

from comity.blocks import (
    ClusterDecisionLog,
    CommandError,
    CopyStoppedError,
    Election,
    Group,
    Lock,
    ReplicatedObject,
    SimulatedCluster,
)
from comity.blocks.coordination.locks import CHECK_VALID_S
from comity.protocols.engine.contract import Findings, Unavailable
from comity.simulator.runtime.external_backend import URL
from comity.units import SECOND_NS

pytestmark = pytest.mark.slow


def lock(client, name, **options):
    with Lock(client, name, **options) as held:
        return held.token


def election(client, name, **options):
    with Election(client, name, **options) as candidate:
        return candidate.wait_until_elected(10)


def group(client, name, **options):
    with Group(client, name, "a", **options) as member:
        return member.is_member


def replicated(client, name, **options):
    with ReplicatedObject(dict, client, name, **options) as prices:
        return prices.setdefault("tea", 3)


def decision_log(client, name, **options):
    def execute(*command):
        """Retry as a `comity.Client` does."""
        for _ in range(50):
            try:
                return client.execute(*command)
            except CommandError:
                client.cluster.run(0.1)
        raise TimeoutError

    return ClusterDecisionLog(SimpleNamespace(execute=execute), name, **options).id


each_part = pytest.mark.parametrize("use", [lock, election, group, replicated, decision_log])


@pytest.fixture
def cluster():
    cluster = SimulatedCluster(1)
    cluster.create_keyspace("far", "engine", options={"url": URL})
    return cluster


@pytest.fixture
def backend(cluster):
    return cluster._cluster.backend_link


@each_part
def test_first_use_waits_for_a_backend_that_restarts(cluster, backend, use):
    backend._restart(SECOND_NS)
    assert use(cluster.client(1), "far:a")


@each_part
def test_risk_is_named_after_an_outage_and_only_that_risk_can_be_accepted(cluster, backend, use):
    client, refusals = cluster.client(1), (ValueError, CopyStoppedError)
    backend.engine.inspect = lambda: Findings("", {}, True, "writes that a standby lacks", [])
    assert use(client, "far:a", accept_lost_writes=True)
    backend._restart(SECOND_NS // 4)
    with pytest.raises(refusals, match=r"a standby lacks.*accept_lost_writes=True"):
        use(client, "far:a")
    client.execute("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    with pytest.raises(refusals, match="not evict"):
        use(client, "a", accept_lost_writes=True)
    with pytest.raises(TypeError, match="True or False"):
        use(client, "far:a", accept_lost_writes="no")


def test_mode_that_loses_writes_cannot_be_accepted():
    cluster = SimulatedCluster(2)
    cluster.create_keyspace("weak", "gossip")
    with pytest.raises(ValueError, match=r"use a raft keyspace.*loses its disk"):
        lock(cluster.client(1), "weak:a", accept_lost_writes=True)


def test_unknown_is_not_taken_for_safe(cluster, backend, caplog):
    def refuse():
        raise Unavailable("no inspection")

    client, backend.engine.inspect = cluster.client(1), refuse
    assert not Lock(client, "far:a").acquire(0.5)
    assert "no inspection" in caplog.text
    with pytest.raises(CommandError, match=r"^TRYAGAIN.*no inspection"):
        ClusterDecisionLog(client, "far:a")
    assert lock(client, "far:a", accept_lost_writes=True)


def test_passed_check_serves_other_locks_of_its_store_and_prefix_for_a_while(cluster):
    client, sent = cluster.client(1), []
    lock(client, "order:1")
    execute = client.runtime.execute
    client.runtime.execute = lambda *words, **options: sent.append(words[0]) or execute(*words, **options)
    client.execute("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    lock(client, "order:2")
    assert sent == ["EVAL", "EVAL"]
    for store, name in (client, "other:1"), (client, "other:1"), (cluster.client(1), "order:1"):
        with pytest.raises(ValueError, match="not evict"):
            lock(store, name)
    cluster.run(CHECK_VALID_S)
    with pytest.raises(ValueError, match="not evict"):
        lock(client, "order:1")
