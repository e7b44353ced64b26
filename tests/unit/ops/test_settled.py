"""The rule for a settled cluster, on edited statuses and on clusters in memory."""

import copy

import pytest
from tests.support.memory_client import OK, Client, started

from comity.keyspaces.creation import KeyspaceSpec
from comity.ops import settled
from comity.ops.settled import (
    NotSettledError,
    narrowed_to,
    refused_keyspaces,
    unsettled_reasons,
    wait_until_settled,
)
from comity.replica import RemoveMember

MODES = ("raft", "paxos", "chain", "primary-backup", "quorum", "gossip")
GROUP = {"leader": 1, "term": 4, "members": {"voters": [1, 2, 3], "outgoing": [], "learners": []}}
STATUS = {
    "ready": True,
    "links": {"1": True, "2": True, "3": True},
    "groups": {"default": GROUP, "k:1": dict(GROUP)},
    "elsewhere": {},
    "catalogue": {"version": 8, "changes": {}},
}


def edited(path: str, value: object, nodes=(1, 2, 3)):
    """Return the statuses of a settled cluster, with one value replaced at the given nodes."""
    statuses = {node: copy.deepcopy(STATUS) for node in (1, 2, 3)}
    *parents, key = path.split("/")
    for node in nodes:
        target = statuses[node]
        for parent in parents:
            target = target[parent]
        target[key] = value
    return statuses


def changing(state="active", stage="", **move):
    replicas = {"k:1": {"from": move["old"], "to": move["new"], "begun": True}} if move else {}
    return edited("catalogue/changes/k", {"state": state, "stage": stage, "replicas": replicas})


def without(node, statuses):
    return {other: status for other, status in statuses.items() if other != node}


UNSETTLED = {
    "node 3 is unreachable": edited("ready", True) | {3: None},
    "node 2 is not ready: no reason given": edited("ready", False, [2]),
    "node 2 has no link to node 3": edited("links/3", False, [2]),
    "node 3 has catalogue version 7 of 8": edited("catalogue/version", 7, [3]),
    "the leader is checking where replicas belong": edited("catalogue/placing", True, [1]),
    "shard 'k:1' has replicas that disagree on its leader": edited("groups/k:1/leader", 2, [3]),
    "shard 'k:1' has replicas that disagree on its term": edited("groups/k:1/term", 5, [3]),
    "keyspace 'default' has replicas that disagree on its members": edited("groups/default/members", {}, [3]),
    "keyspace 'default' is changing its members": edited("groups/default/members", {"outgoing": [1]}),
    "shard 'k:1' is changing its leader": edited("groups/k:1/transferee", 2, [1]),
    "shard 'k:1' is still led by node 3": without(3, edited("groups/k:1/leader", 3)),
    "keyspace 'k' is not created yet": changing("missing"),
    **{
        f"keyspace 'k' is {state}": changing(state) for state in ("waiting", "creating", "moving", "dropping")
    },
    "keyspace 'k' is clearing its earlier shards": changing(stage="clearing"),
    "replicas of 'k:1' are moving from node 1 to nodes 2, 3": changing(old=[1], new=[2, 3]),
    "replicas of 'k:1' are moving from node 9 to node 1": changing(old=[9], new=[1]),  # Node 9 was removed.
    "no node is running": {},
}


@pytest.mark.parametrize("reason", UNSETTLED)
def test_each_fault_gives_its_own_reason(reason):
    assert unsettled_reasons(UNSETTLED[reason]) == [reason]


@pytest.mark.parametrize(
    "statuses",
    [
        edited("links/3", False),
        changing(stage="clearing"),
        changing(old=[1, 2], new=[1, 2, 3]),
        changing(old=[3], new=[1]),
    ],
)
def test_work_that_needs_an_omitted_node_does_not_count(statuses):
    assert unsettled_reasons(statuses)
    assert not unsettled_reasons(without(3, statuses))


def test_former_replica_need_not_know_the_leader():
    statuses = edited("groups/k:1/leader", 0, [3])
    statuses[3]["elsewhere"] = {"k:1": {}}
    assert not unsettled_reasons(statuses)


@pytest.mark.parametrize("key", sorted(STATUS.keys() - {"ready"}))
def test_keys_that_a_node_omits_are_tolerated(key):
    statuses = edited("ready", True)
    del statuses[2][key]
    assert not unsettled_reasons(statuses)


@pytest.mark.parametrize("reason", [each for each in UNSETTLED if "'k" in each])
def test_one_keyspace_does_not_wait_for_another(reason):
    assert not unsettled_reasons(narrowed_to("other", UNSETTLED[reason]))
    assert unsettled_reasons(narrowed_to("k", UNSETTLED[reason])) == [reason] * ("clearing" not in reason)


@pytest.mark.parametrize("fault", ["down", "cut off", "disk full"])
def test_one_keyspace_does_not_wait_for_a_faulty_node(fault):
    statuses = edited("catalogue/version", 7, [3])
    assert unsettled_reasons(narrowed_to("k", statuses))
    if fault == "cut off":
        statuses[1]["links"]["3"] = False
    else:
        statuses[3] = None if fault == "down" else statuses[3] | {"disk": "full"}
    assert not unsettled_reasons(narrowed_to("k", statuses))


def test_wait_returns_the_settled_statuses_or_raises_the_last_reasons(monkeypatch):
    monkeypatch.setattr(settled, "POLL_S", 0)
    good = edited("ready", True)
    assert wait_until_settled(iter([changing("moving"), {}, good]).__next__, 60) is good
    with pytest.raises(TimeoutError, match="not settled within 0 s: keyspace 'k' is moving") as raised:
        wait_until_settled(lambda: changing("moving"), 0)
    assert isinstance(raised.value, NotSettledError)


# -- clusters in memory


def statuses_in(cluster):
    return {node: host.status() for node, host in cluster.hosts.items()}


def run_until_settled(cluster):
    for _ in range(1000):
        if not (reasons := unsettled_reasons(statuses_in(cluster))):
            return
        cluster.run(20)
    raise AssertionError(reasons)


def replicas_at_each_node(cluster):
    """Return the replicas of `k` according to each node, and check that it has nothing left to do."""
    found = set()
    for host in cluster.hosts.values():
        catalogue = host.metadata_group.catalogue
        assert not catalogue.desired
        for group in catalogue.groups_of("k"):
            assert not group.view.joining + group.view.outgoing
            found.add(tuple(sorted(group.view.nodes)))
    return found


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "quorum")
@pytest.mark.parametrize("mode", MODES)
def test_change_is_complete_everywhere_once_settled(mode):
    cluster = started()
    client = Client(cluster)
    assert client(f"KEYSPACE CREATE k REPLICATION {mode} REPLICAS 2 NODES 1,2") == OK
    run_until_settled(cluster)
    assert replicas_at_each_node(cluster) == {(1, 2)}
    for change in ("NODES 2,3", "SHARDS 2"):
        assert client(f"KEYSPACE ALTER k {change}") == OK
        run_until_settled(cluster)
        assert replicas_at_each_node(cluster) == {(2, 3)}
    assert client("KEYSPACE DROP k DELETE") == OK
    run_until_settled(cluster)
    assert {name for status in statuses_in(cluster).values() for name in status["groups"]} == {"default"}


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "gossip")
@pytest.mark.parametrize("mode", MODES)
def test_survivors_settle_and_a_returning_node_is_awaited(mode):
    cluster = started()
    assert Client(cluster)(f"KEYSPACE CREATE k REPLICATION {mode}") == OK
    run_until_settled(cluster)
    cluster.kill(leader := cluster.elect())
    assert unsettled_reasons(statuses_in(cluster))
    run_until_settled(cluster)
    assert Client(cluster, min(cluster.hosts))("SET k:a 1") == OK
    cluster.start(leader)
    run_until_settled(cluster)
    assert replicas_at_each_node(cluster) == {(1, 2, 3)}


@pytest.mark.slow
def test_removal_of_a_member_settles_only_after_its_replica_is_replaced():
    cluster = started(4)
    leader = cluster.elect()
    lost, spare, kept = (node for node in cluster.hosts if node != leader)
    client = Client(cluster, leader)
    assert client(f"KEYSPACE CREATE k REPLICAS 3 NODES {leader},{kept},{lost}") == OK
    assert client("KEYSPACE ALTER k NODES any") == OK
    cluster.kill(lost)
    run_until_settled(cluster)
    cluster.hosts[leader].administer("default", RemoveMember(lost), lambda _: None)
    cluster.turn(leader)
    assert lost not in cluster.hosts[leader].metadata_group.members.everyone()
    run_until_settled(cluster)
    assert replicas_at_each_node(cluster) == {tuple(sorted((leader, kept, spare)))}


def test_configured_keyspace_is_awaited_unless_it_is_refused_or_dropped():
    specs = (KeyspaceSpec(name="k"), KeyspaceSpec(name="huge", replicas=5))
    cluster = started(1, wanted={1: specs})
    run_until_settled(cluster)
    assert replicas_at_each_node(cluster) == {(1,)}
    assert Client(cluster)("KEYSPACE DROP k DELETE") == OK
    run_until_settled(cluster)
    assert list(refused_keyspaces(statuses_in(cluster))) == ["huge"]


def test_dropped_keyspace_that_differed_from_its_declaration_is_not_refused():
    cluster = started(1)
    assert Client(cluster)("KEYSPACE CREATE k") == OK
    cluster.kill(1)
    cluster.wanted = {1: (KeyspaceSpec(name="k", replication="chain"),)}
    cluster.start(1)
    run_until_settled(cluster)
    assert "not chain" in cluster.hosts[1].status()["catalogue"]["settings"]["k"]["error"]
    assert Client(cluster)("KEYSPACE DROP k DELETE") == OK
    run_until_settled(cluster)
    assert not refused_keyspaces(statuses_in(cluster))
