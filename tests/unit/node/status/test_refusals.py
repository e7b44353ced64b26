"""Each lasting reason for refusing writes shows in every report of health, until it ends."""

import pytest
from tests.support.backend_cluster import BackendQueues
from tests.support.memory_client import OK, Client, started
from tests.support.verdicts import dashboard_verdict, reports_of

from comity.node.clients import waits
from comity.node.clients.error_texts import ERROR_TEXTS
from comity.node.status.verdict import HEALTHY, judge
from comity.node.txn.lua.statuses import busy_error
from comity.observe.metrics import render
from comity.observe.refusals import POLICIES, Refusal
from comity.ops.doctor.cluster import check_verdict
from comity.ops.settled import narrowed_to, unsettled_reasons
from comity.protocols.engine.contract import ERASED
from comity.server.admin.http import Request
from comity.server.admin.probes import answer_probe

# -- nothing is left out

ABOUT_THE_REQUEST = (
    *("ERR", "BUSYGROUP", "BUSYKEY", "CROSSSLOT", "EXECABORT", "INVALIDOBJ", "NOAUTH", "NOGROUP", "NOPERM"),
    *("NOPROTO", "NOSCRIPT", "NOTBUSY", "UNBLOCKED", "WRONGPASS", "WRONGTYPE"),
    *("READONLY You can't write against", "READONLY this follower was replaced"),
    "MISCONF this time has already passed",  # Relative times, and all other writes, still work.
)
RETRIES = (
    "a key that the", "a shard of one", "a transaction has locked", "commands sent at once",
    "earlier commands have used", "index … is still", "keyspace '…' is being", "more was asked for",
    "the command could not", "the function needs data", "the keys are migrating", "the keyspace has been",
    "the replies of this", "the script is too", "the script kept conflicting", "the script needs data",
    "the sender has withdrawn", "the sender must release", "the transaction kept conflicting",
    "the value changed while", "these keys are on", "this batch of commands", "this key has just",
    "this keyspace is not", "this node could not", "this node has much", "this node is catching",
    "timed out waiting for", "too many clients that", "too many commands are", "too many large replies",
    "too many logins are", "too many other metadata", "too many short-lived clients",
    "… metadata changes are", "…: nothing was done;", "the leader has not learned",
    "a transaction of the batch", "the pipeline stalled", "the shards of this index",
    "the keys of keyspace",
)  # fmt: skip
"""These concern one request or client, or end with the load or the change that causes them."""
PASSING = ("INDETERMINATE", *(f"TRYAGAIN {text}" for text in RETRIES))
LASTING = {
    Refusal.NODE: (
        *("LOADING", "MISCONF the audit log", "CLUSTERDOWN the disk of this node is stalled"),
        *("CLUSTERDOWN this node is not a member", "CLUSTERDOWN this node runs on an old copy"),
        *("CLUSTERDOWN this node has lost its data", "TRYAGAIN this node is stopping"),
    ),
    Refusal.BACKEND: ("CLUSTERDOWN external backend", "CLUSTERDOWN the engine"),
    Refusal.REPLICAS: (
        *("CLUSTERDOWN no quorum", "CLUSTERDOWN this node cannot reach", "CLUSTERDOWN this node cannot read"),
        *("CLUSTERDOWN this node is not a replica", "CLUSTERDOWN this node's replica", "CLUSTERDOWN …"),
        "TRYAGAIN keyspaces in this node's configuration",
        *("CLUSTERDOWN timed out waiting for storage", "CLUSTERDOWN no answer within the deadline"),
    ),
    Refusal.DISK: ("MISCONF this node cannot write to its disk",),
    Refusal.SCRIPT: ("BUSY comity is busy running a script",),
    Refusal.MAXMEMORY: ("OOM command not allowed when used memory", "OOM the etcd store has reached"),
    Refusal.WRITE_BLOCK: ("READONLY writes are blocked",),
    Refusal.STANDBY: ("READONLY this cluster is a standby",),
}
ENDLESS_WAITS = {waits.PAUSED: Refusal.PAUSE, waits.OUTAGE: Refusal.REPLICAS}


def test_every_error_and_endless_wait_is_a_refusal_or_known_not_to_last():
    known = (*ABOUT_THE_REQUEST, *PASSING, *(text for texts in LASTING.values() for text in texts))
    assert [text for text in ERROR_TEXTS if not text.startswith(known)] == [], "add a Refusal if it can last"
    endless = {wait for wait, effects in waits.EFFECTS.items() if waits.Effect.NO_DEADLINE in effects}
    assert endless == ENDLESS_WAITS.keys()
    assert {*LASTING, *ENDLESS_WAITS.values()} == set(Refusal)


# -- each of these begins a refusal at node 1, and returns what ends it


def run(cluster, *commands):
    for command in commands:
        assert Client(cluster)(command, within_ms=10_000) == OK


def commands(*words):
    def begin(cluster):
        run(cluster, *words[:-1])
        return lambda: run(cluster, words[-1])

    return begin


def stop_serving(cluster):
    cluster.hosts[1].stop()
    return lambda: (cluster.kill(1), cluster.start(1))


def fence_backend(cluster):
    before = dict(cluster.foreign.fences)
    cluster.foreign.fences.update(dict.fromkeys(before, ERASED))
    cluster.run(15_000)
    return lambda: cluster.foreign.fences.update(before)


def lose_majority(cluster):
    cluster.kill(2)
    cluster.kill(3)
    return lambda: (cluster.start(2), cluster.start(3))


def fill_disk(cluster):
    cluster.hosts[1].disk.on_space_low("no space")
    return cluster.hosts[1].on_disk_space_restored


def keep_busy(cluster):
    context = cluster.hosts[1].context
    context.script_rejections[0] = (busy_error(is_function=False),) * 2
    context.admission_epoch += 1

    def end():
        context.script_rejections.clear()
        context.admission_epoch += 1

    return end


LARGE = "x" * 50_000
CASES = {
    Refusal.NODE: (stop_serving, "stopping"),
    Refusal.BACKEND: (fence_backend, "fenced"),
    Refusal.REPLICAS: (lose_majority, "quorum"),
    Refusal.DISK: (fill_disk, "disk is full"),
    Refusal.SCRIPT: (keep_busy, "script"),
    Refusal.MAXMEMORY: (commands(f"SET a {LARGE}", "CONFIG SET maxmemory 20kb", "FLUSHALL"), "maxmemory"),
    Refusal.PAUSE: (commands("CLIENT PAUSE 600000 WRITE", "CLIENT UNPAUSE"), "CLIENT PAUSE"),
    Refusal.WRITE_BLOCK: (commands("COMITY.WRITES BLOCK", "COMITY.WRITES LIFT"), "cutover"),
    Refusal.STANDBY: (commands("COMITY.WRITES CLAIM token source", "COMITY.WRITES PROMOTE"), "standby"),
}


def readyz(host, query=""):
    request = Request(
        method="GET", path="/readyz", query=query, headers={}, body=b"", local="192.0.2.1", remote="192.0.2.9"
    )
    return answer_probe(host, request).status


def alerts_of(host):
    return [each["name"] for each in host.cluster_status.to_json()["alerts"]]


@pytest.mark.slow
@pytest.mark.parametrize("cause", Refusal)
def test_refusal_is_reported_everywhere_until_it_ends(cause):
    cluster = BackendQueues() if cause == Refusal.BACKEND else started()
    (begin, word), host = CASES[cause], cluster.hosts[1]
    is_problem = cause not in (Refusal.WRITE_BLOCK, Refusal.STANDBY)
    assert (Client(cluster)("SET q:a 1"), readyz(host, "writes")) == (OK, 200)

    end = begin(cluster)
    cluster.run(25_000)
    if cause != Refusal.NODE:  # A stopping node takes no connection.
        assert Client(cluster).pipeline("SET q:a 1", within_ms=200) != [OK]
        assert ("keyspace-unavailable node 1" in alerts_of(host)) == is_problem
    assert readyz(host, "writes") == readyz(host, "writes&keyspace=q") == 503
    # Unless this is set, the tools wait for the keyspace until they time out.
    assert all(each["is_intended"] for each in host.status()["availability"].values()) == (cause in POLICIES)
    assert readyz(host) == (503 if cause in (Refusal.NODE, Refusal.REPLICAS) else 200)
    assert f'comity_unwritable_keyspaces{{cause="{cause}"}} 1' in render(host)
    findings = [each for each in check_verdict(reports_of(cluster)) if word in each.text]
    assert ("problem" if is_problem else "ok") in {each.level for each in findings}
    for node in cluster.hosts:
        assert any(word in each.text for each in dashboard_verdict(cluster, node).problems) == is_problem

    end()
    cluster.run(6000)
    host = cluster.hosts[1]
    assert (Client(cluster)("SET q:a 1"), readyz(host, "writes")) == (OK, 200)
    assert judge(reports_of(cluster)).state == HEALTHY
    assert "keyspace-unavailable node 1" not in alerts_of(host)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "ttl", "evicts"),
    [("allkeys-lru", "", True), ("volatile-lru", " EX 999", True), ("volatile-lru", "", False)],
)
def test_cache_at_maxmemory_is_healthy_while_it_can_evict(policy, ttl, evicts):
    cluster = started(1)
    run(cluster, f"CONFIG SET maxmemory 200kb maxmemory-policy {policy}")
    for number in range(10):
        is_healthy = judge(reports_of(cluster)).state == HEALTHY
        assert (Client(cluster)(f"SET {number} {LARGE}{ttl}") == OK) == is_healthy
    assert is_healthy == evicts


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "primary-backup")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "raft SHARDS 2"])
def test_full_keyspace_is_known_without_a_replica_and_delays_no_change(mode):
    cluster = started()
    run(cluster, f"KEYSPACE CREATE q REPLICATION {mode} REPLICAS 1 NODES 3", f"SET q:a {LARGE}")
    run(cluster, "CONFIG SET q:maxmemory 20kb")
    cluster.run(5100)
    host, reports = cluster.hosts[1], reports_of(cluster)
    assert [readyz(host, f"keyspace={name}&writes") for name in ("q", "default")] == [503, 200]
    (problem,) = judge(reports).problems
    assert problem.text.startswith("nodes 1, 2, 3: cannot write q: maxmemory")
    assert not unsettled_reasons(narrowed_to("q", {each.node: each.status for each in reports}))
    assert Client(cluster)("DEL q:a") == 1
    cluster.run(5100)
    assert readyz(host, "writes") == 200


@pytest.mark.slow
def test_node_without_a_replica_takes_writes_until_every_replica_has_a_full_disk():
    cluster, modes = started(4), ("raft", "chain", "primary-backup", "quorum", "gossip", "paxos")
    run(cluster, *(f"KEYSPACE CREATE {mode} REPLICATION {mode} REPLICAS 3 NODES 2,3,4" for mode in modes))

    def check(works):
        cluster.run(5100)
        for mode in modes:
            assert {Client(cluster)(f"SET {mode}:a 1") == OK for _ in range(3)} == {works}, mode
            assert Client(cluster)(f"GET {mode}:a") == b"1"
            assert readyz(cluster.hosts[1], f"writes&keyspace={mode}") == (200 if works else 503), mode

    for node in 2, 3, 4:
        cluster.hosts[node].disk.on_space_low("no space")
        check(works=node < 4)
    cluster.hosts[3].on_disk_space_restored()
    check(works=True)


@pytest.mark.slow
def test_brief_pause_is_no_problem_until_it_is_renewed_and_hides_no_full_disk():
    cluster = started(1)
    host = cluster.hosts[1]
    run(cluster, "CLIENT PAUSE 10000")
    assert (judge(reports_of(cluster)).state, readyz(host, "writes")) == (HEALTHY, 503)
    cluster.run(9000)
    run(cluster, "CLIENT PAUSE 10000")
    assert judge(reports_of(cluster)).state != HEALTHY
    assert host.readiness.availability()["default"].is_operational
    fill_disk(cluster)
    assert not host.readiness.availability()["default"].is_operational
    assert readyz(host, "writes=0") == readyz(host, "writes&writes") == 400
