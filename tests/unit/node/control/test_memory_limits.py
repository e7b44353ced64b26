"""`maxmemory` in sharded and leaderless keyspaces, and the reports about settings that have no effect."""

from types import SimpleNamespace

import pytest
from tests.conformance.deployment import NAME, Deployment
from tests.conformance.scenarios import Scenario, run
from tests.conformance.tables import WORKS
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster
from tests.support.verdicts import reports_of

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.memory_budget import EMPTY_KEYSPACE_BYTES, MemoryBudget
from comity.node.groups.peers import Peers
from comity.ops.doctor import cluster as doctor
from comity.ops.doctor.findings import WARNING

VALUE = "v" * 10_000


def cache(mode, shards, policy="allkeys-lru"):
    db = Deployment(mode, shards)
    db(f"CONFIG SET @maxmemory 200kb @maxmemory-policy {policy}")
    return db


def fill(db, prefix, count):
    for number in range(count):
        db(f"SET @{prefix}{number} {VALUE}")


def keys_after_eviction(db, pattern="*"):
    db.cluster.run(1000)
    return len(db(f"KEYS @{pattern}"))


def test_a_shard_is_limited_to_its_share_where_the_other_shards_are_unknown():
    shard, other = SimpleNamespace(weight=700), SimpleNamespace(weight=100)
    budget = MemoryBudget(EMPTY_KEYSPACE_BYTES + 1000, "allkeys-lru", 2, [shard], is_current=lambda: True)
    assert (budget.excess_bytes(shard), budget.is_full(shard)) == (200, True)
    budget.local_shards.append(other)
    assert (budget.excess_bytes(shard), budget.is_full(shard)) == (-200, False)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "gossip"])
def test_a_shard_uses_free_memory_of_other_shards_until_they_need_it(mode):
    db = cache(mode, 2)
    directory = db.cluster.hosts[1].router
    assert directory.tables[0].route_key(b"vault:{a}") is not directory.tables[0].route_key(b"vault:{b}")
    fill(db, "{a}", 18)
    assert keys_after_eviction(db) == 18
    fill(db, "{b}", 8)
    assert 16 <= keys_after_eviction(db) <= 19
    assert len(db("KEYS @{b}*")) == 8


@pytest.mark.slow
def test_a_full_keyspace_rejects_wrapped_and_pipelined_writes_at_a_node_without_a_replica():
    scenario = Scenario("raft", 1, "no-replica", "raft", 1)
    assert run(scenario, ["memory-limit"]) == {"memory-limit": WORKS}


@pytest.mark.slow
def test_keys_of_a_keyspace_dropped_with_keep_count_toward_the_limit_of_default():
    db = Deployment("raft", 1)
    fill(db, "", 40)
    db(f"KEYSPACE DROP {NAME} KEEP")
    db("CONFIG SET maxmemory 200kb maxmemory-policy allkeys-random")
    assert keys_after_eviction(db) == 19


@pytest.mark.slow
def test_maxmemory_of_default_applies_after_default_is_sharded():
    db = Deployment("raft", 1)
    db("CONFIG SET maxmemory 200kb maxmemory-policy allkeys-random")
    db.change("ALTER default SHARDS 3")
    for number in range(40):
        db(f"SET key{number} {VALUE}")
    db.cluster.run(1000)
    assert 16 <= db("DBSIZE") <= 19


@pytest.mark.slow
@pytest.mark.ci_cases("paxos")
@pytest.mark.parametrize("mode", ["gossip", "quorum", "paxos"])
def test_leaderless_eviction_continues_with_a_replica_down_and_keeps_the_newest_keys(mode):
    db = cache(mode, 1)
    db.cluster.kill(3)
    db.cluster.run(3000)
    fill(db, "old", 30)
    fill(db, "new", 10)
    assert 16 <= keys_after_eviction(db) <= 19
    assert len(db("KEYS @new*")) == 10


@pytest.mark.slow
def test_leaderless_eviction_measures_a_shard_that_takes_several_scan_steps():
    db = Deployment("gossip", 1)
    db.cluster.call(1, *[("SET", f"{NAME}:{number}", "v" * 500) for number in range(800)], within_ms=1000)
    assert keys_after_eviction(db) == 800
    db("CONFIG SET @maxmemory 300kb @maxmemory-policy allkeys-random")
    assert 350 <= keys_after_eviction(db) <= 500


@pytest.mark.slow
def test_an_ineffective_limit_that_was_stored_is_reported_by_explain_doctor_and_an_alert(monkeypatch):
    db = cache("raft", 1, "volatile-lru")
    assert db.json(f"KEYSPACE EXPLAIN {NAME} JSON")["ineffective_settings"] == []
    with monkeypatch.context() as patches:
        patches.setattr("comity.node.control.metadata_group.check_settings", lambda *_: None)
        db.change(f"ALTER {NAME} REPLICATION gossip")
    assert db("CONFIG SET @maxmemory 200kb slowlog-max-len 5") == "OK"
    text = " ".join(map(str.strip, db(f"KEYSPACE EXPLAIN {NAME}")))
    assert "maxmemory has no effect in gossip: it cannot apply volatile-lru" in text
    assert "Above maxmemory (204,800 bytes)" not in text

    (finding,) = [each for each in doctor.check_verdict(reports_of(db.cluster)) if each.remedy]
    assert WARNING in finding
    assert "maxmemory has no effect" in finding.text

    for host in db.cluster.hosts.values():
        host.alerts.start()

    def alerts():
        return [alert["name"] for alert in db.json("COMITY.CLUSTER")["alerts"]]

    db.wait(lambda: alerts() == [f"setting-ineffective keyspace {NAME}"], "the alert fires")
    db("CONFIG SET @maxmemory-policy allkeys-lru")
    db.wait(lambda: not alerts(), "the alert ends", 60_000)


@pytest.mark.slow
def test_migrations_end_and_the_limit_holds_while_writes_keep_evicting():
    db = cache("raft", 1)
    for step, mode in enumerate(("gossip", "paxos", "quorum", "chain")):
        operator = db.connect(2)
        operator.send(f"KEYSPACE ALTER {NAME} REPLICATION {mode} SHARDS {1 + step % 2}")
        for number in range(60):
            db(f"SET @{mode}{number} {VALUE}")
            db.cluster.run(10)
        assert operator.receive() == "OK"
        db.change(f"ALTER {NAME} REPLICATION {mode}")
        assert 14 <= keys_after_eviction(db) <= 19, mode


@pytest.mark.slow
def test_a_quorum_keyspace_whose_replicas_each_hold_part_of_the_keys_is_limited_as_a_whole():
    db = cache("raft", 1)
    db.change(f"ALTER {NAME} REPLICATION quorum OPTION n 2 OPTION r 1 OPTION w 2")
    fill(db, "", 60)
    db.cluster.run(1000)
    assert 10 <= sum(db(f"EXISTS @{number}") for number in range(60)) <= 24


def test_consumer_groups_can_be_removed_but_not_created_at_maxmemory():
    cluster = settled_cluster(Cluster())
    cluster.call(1, *[("XGROUP", "CREATE", "x", group, 0, "MKSTREAM") for group in "abc"])
    cluster.call(1, ("CONFIG", "SET", "maxmemory", 1))
    cluster.run(100)
    assert cluster.call(1, ("XGROUP", "CREATE", "x", "d", 0)).startswith(b"-OOM")
    assert cluster.call(1, ("XGROUP", "DESTROY", "x", "a")) == b":1\r\n"
    assert cluster.call(1, ("MULTI",), ("XGROUP", "DESTROY", "x", "b"), ("EXEC",)).endswith(b"*1\r\n:1\r\n")
    assert cluster.call(1, ("EVAL", "return redis.call('XGROUP', 'DESTROY', 'x', 'c')", 0)) == b":1\r\n"


def test_sort_with_patterns_in_other_shards_is_rejected_at_maxmemory():
    db = Deployment("raft", 1)
    db.change("ALTER default SHARDS 2")
    db("CONFIG SET maxmemory 1")
    db.cluster.run(500)
    sort = ("SORT", "q", "BY", "nosort", "GET", "h*->a")
    assert db.cluster.call(1, sort).startswith(b"-OOM")
    assert b"-EXECABORT" in db.cluster.call(1, ("MULTI",), sort, ("EXEC",))


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "gossip")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "gossip"])
def test_restarted_nodes_do_not_evict_while_they_replay_a_limit_that_was_lifted(monkeypatch, mode):
    db = cache(mode, 1)
    cluster, apply = db.cluster, LogReplica.apply
    limited = cluster.hosts[1].context.catalogue_version
    monkeypatch.setattr(StorageJobs, "sync_soon", lambda _: None)  # The crash comes before the sync.
    db("CONFIG SET @maxmemory 0")
    fill(db, "key", 30)

    def apply_up_to_the_limit(self, now_ns, _):
        return (self.key != 0 or self.machine.catalogue[0] < limited) and apply(self, now_ns, 1)

    with monkeypatch.context() as patch:
        patch.setattr(LogReplica, "apply", apply_up_to_the_limit)
        for node in (1, 2, 3):
            cluster.kill(node)
        for node in (1, 2, 3):
            cluster.start(node)
        cluster.run(2000)
        assert {host.context.catalogue_version for host in cluster.hosts.values()} == {limited}
    cluster.run(1000)
    assert keys_after_eviction(db) == 30


@pytest.mark.slow
@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("shards", [1, 2])
def test_eviction_pauses_without_the_metadata_group_and_resumes_without_another_write(monkeypatch, shards):
    db = cache("raft", shards)
    fill(db, "key", 10)
    deliver = Peers.on_core_message
    with monkeypatch.context() as patch:
        patch.setattr(Peers, "on_core_message", lambda *call: call[2] != 0 and deliver(*call))
        db.cluster.run(1000)
        fill(db, "key", 30)
        db.cluster.run(15_000)
        assert keys_after_eviction(db) == 30
    db.cluster.run(2000)
    assert keys_after_eviction(db) <= 19
