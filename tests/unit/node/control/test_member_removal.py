"""A removed member stops serving, and other nodes take over its replicas."""

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.memory_cluster import Cluster

from comity.formats.versions import SUPPORTED
from comity.keyspaces.catalogue import GroupSpec
from comity.node.runtime.errors import NOT_A_MEMBER
from comity.node.runtime.messages import core as messages
from comity.replica import Done, Operation, Outcome, Refused
from comity.replica.members import AddMember, PromoteMember, RemoveMember, ReplaceMembers

OK = b"+OK\r\n"
MODES = ["paxos", "quorum", "gossip", "chain", "primary-backup", "raft"]


def cluster_with(kind: str, nodes: int = 4) -> Cluster:
    cluster = Cluster(nodes)
    cluster.elect()
    args = ("KEYSPACE", "CREATE", "k", "REPLICATION", *kind.split(), "REPLICAS", 3)
    assert cluster.call(1, args, within_ms=3000) == OK
    cluster.run(500)
    assert cluster.call(1, ("SET", "k:a", 1), within_ms=500) == OK
    cluster.run(1000)
    return cluster


def leader(cluster: Cluster) -> int:
    return next(node for node, host in cluster.hosts.items() if host.default.is_leader)


def keyspace(cluster: Cluster) -> GroupSpec:
    return cluster.hosts[leader(cluster)].metadata_group.catalogue.keyspaces["k"]


def remove(cluster: Cluster, node: int, accept_loss: bool = False) -> None:
    outcomes: list[Outcome] = []
    host = cluster.hosts[leader(cluster)]
    host.set_time(cluster.now_ns, cluster.wall_ms)
    host.administer("default", RemoveMember(node), outcomes.append, accept_loss=accept_loss)
    cluster.turn(host.config.node)
    cluster.run(15_000)
    assert outcomes


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("dead", [False, True])
@pytest.mark.parametrize("kind", MODES)
def test_replica_of_a_removed_member_is_replaced(kind: str, dead: bool) -> None:
    cluster = cluster_with(kind)
    gone = next(node for node in keyspace(cluster).nodes if node != leader(cluster))
    if dead:
        cluster.kill(gone)
        cluster.run(3000)
    remove(cluster, gone)
    found = keyspace(cluster)
    assert sorted(found.nodes) == sorted({1, 2, 3, 4} - {gone})
    assert sorted(found.view.nodes) == sorted(found.nodes)
    assert not found.view.outgoing
    for node in found.nodes:
        assert cluster.call(node, ("GET", "k:a"), within_ms=1000) == b"$1\r\n1\r\n"
        assert cluster.call(node, ("SET", f"k:{node}", 1), within_ms=1000) == OK
    if not dead:
        assert cluster.call(gone, ("SET", "k:b", 1), within_ms=6000) == NOT_A_MEMBER
        # The removed node no longer receives catalogue updates.
        assert cluster.call(found.nodes[0], ("KEYSPACE", "DROP", "k", "DELETE"), within_ms=3000) == OK
        assert cluster.call(gone, ("GET", "k:a"), within_ms=6000) == NOT_A_MEMBER


@pytest.mark.slow
@pytest.mark.parametrize("sloppy", ["true", "false"])
def test_keys_written_to_both_of_two_replicas_outlive_a_dead_member(sloppy: str) -> None:
    cluster = cluster_with(f"quorum OPTION n 2 OPTION r 1 OPTION w 2 OPTION sloppy {sloppy}")
    gone = next(node for node in keyspace(cluster).nodes if node != leader(cluster))
    keys = [f"k:{number}" for number in range(20)]
    for key in keys:
        assert cluster.call(gone, ("SET", key, 1)) == OK
    cluster.kill(gone)
    cluster.run(3000)
    remove(cluster, gone)
    assert gone not in keyspace(cluster).view.everyone()
    for node in cluster.hosts:
        assert {cluster.call(node, ("GET", key)) for key in keys} == {b"$1\r\n1\r\n"}


def administer(cluster: Cluster, operation: Operation) -> None:
    outcomes: list[Outcome] = []
    host = cluster.hosts[leader(cluster)]
    host.set_time(cluster.now_ns, cluster.wall_ms)
    host.administer("default", operation, outcomes.append)
    cluster.turn(host.config.node)
    cluster.run(3_000)
    assert [type(outcome) for outcome in outcomes] == [Done]


@pytest.mark.slow
@pytest.mark.ci_cases("paxos", "chain")
@pytest.mark.parametrize("kind", MODES)
def test_replica_count_is_restored_when_a_member_is_added(kind: str) -> None:
    cluster = Cluster(4)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", kind), within_ms=3000) == OK
    cluster.run(500)
    assert cluster.call(1, ("SET", "k:a", 1), within_ms=500) == OK
    gone = next(node for node in cluster.hosts if node != leader(cluster))
    remove(cluster, gone)
    assert sorted(keyspace(cluster).nodes) == sorted({1, 2, 3, 4} - {gone})
    administer(cluster, AddMember(cluster.members[gone - 1]))
    assert len(keyspace(cluster).nodes) == 3
    administer(cluster, PromoteMember(gone))
    cluster.run(10_000)
    found = keyspace(cluster)
    assert (sorted(found.nodes), sorted(found.view.nodes)) == ([1, 2, 3, 4], [1, 2, 3, 4])
    assert not found.view.outgoing
    for node in found.nodes:
        assert cluster.call(node, ("GET", "k:a"), within_ms=1000) == b"$1\r\n1\r\n"
        assert cluster.call(node, ("SET", f"k:{node}", 1), within_ms=1000) == OK


@pytest.mark.slow
@pytest.mark.ci_cases("quorum")
@pytest.mark.parametrize("kind", MODES[:3])
def test_replica_move_restarts_when_its_unreachable_target_is_removed(kind: str) -> None:
    cluster = cluster_with(kind, 5)
    target = next(node for node in (1, 2, 3, 4, 5) if node not in keyspace(cluster).nodes)
    cluster.cut = {(target, other) for other in cluster.hosts} | {(other, target) for other in cluster.hosts}
    if target == leader(cluster):
        cluster.run(3000)
    connection = cluster.connect(leader(cluster))
    cluster.send(leader(cluster), connection, ("KEYSPACE", "ALTER", "k", "REPLICAS", 4))
    cluster.run(3000)
    assert keyspace(cluster).view.outgoing
    remove(cluster, target)
    found = keyspace(cluster)
    assert target not in found.view.everyone()
    assert not found.view.outgoing
    assert len(found.view.nodes) == 4
    for node in found.view.nodes:
        assert cluster.call(node, ("GET", "k:a"), within_ms=1000) == b"$1\r\n1\r\n"


@pytest.mark.slow
@pytest.mark.ci_cases("gossip", "primary-backup")
@pytest.mark.parametrize("kind", MODES)
def test_remaining_replicas_keep_serving_if_there_is_no_replacement(kind: str) -> None:
    cluster = cluster_with(kind, 3)
    gone = next(node for node in keyspace(cluster).nodes if node != leader(cluster))
    cluster.kill(gone)
    cluster.run(3000)
    remove(cluster, gone)
    epoch = keyspace(cluster).view.epoch
    cluster.run(3000)
    assert keyspace(cluster).view.epoch == epoch
    for node in cluster.hosts:
        assert cluster.call(node, ("GET", "k:a"), within_ms=1000) == b"$1\r\n1\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("kind", MODES)
def test_member_with_the_only_replica_is_removed_only_if_dead_and_the_loss_is_accepted(kind: str) -> None:
    cluster = Cluster(3)
    cluster.elect()
    args = ("KEYSPACE", "CREATE", "k", "REPLICATION", kind, "REPLICAS", 1)
    assert cluster.call(1, args, within_ms=3000) == OK
    cluster.run(500)
    only = keyspace(cluster).nodes[0]
    outcomes: list[Outcome] = []
    for host in cluster.hosts.values():
        host.administer("default", RemoveMember(only), outcomes.append)
        host.administer(
            "default", ReplaceMembers(tuple(node for node in cluster.hosts if node != only)), outcomes.append
        )
        cluster.turn(host.config.node)
    cluster.run(1000)
    assert len(outcomes) == 6
    assert all(
        isinstance(outcome, Refused) and "'k' has replicas on nodes" in outcome.detail for outcome in outcomes
    )
    cluster.kill(only)
    cluster.run(3000)
    outcomes.clear()
    host = cluster.hosts[leader(cluster)]
    for operation in RemoveMember(only), ReplaceMembers(tuple(cluster.hosts)):
        host.administer("default", operation, outcomes.append)
    assert [("'k" in each.detail, f"remove {only} --yes" in each.detail) for each in outcomes] == [
        (True, True)
    ] * 2
    # Its loss can be accepted. Otherwise a dead member would also block dropping the keyspace.
    remove(cluster, only, accept_loss=True)
    assert only not in host.metadata_group.members.everyone()
    assert cluster.call(leader(cluster), ("KEYSPACE", "DROP", "k", "DELETE"), within_ms=4000) == OK


def test_node_removed_while_down_learns_of_it_and_can_be_added_again() -> None:
    cluster = Cluster(3)
    cluster.elect()
    gone = next(node for node in cluster.hosts if node != leader(cluster))
    cluster.kill(gone)
    remove(cluster, gone)
    cluster.start(gone)
    cluster.run(3000)
    assert cluster.hosts[gone].health() == (
        False,
        "this node is not a member of the cluster: it was removed, or is still being added",
    )
    assert cluster.call(gone, ("GET", "a")) == NOT_A_MEMBER
    assert [
        node for node, event, _ in cluster.notes if event == "this node was removed from the cluster"
    ] == [gone]
    administer(cluster, AddMember(cluster.members[gone - 1]))
    assert cluster.hosts[gone].health() == (True, "ready")
    assert cluster.call(gone, ("SET", "a", 1), within_ms=1000) == OK


@pytest.mark.slow
def test_node_id_with_an_empty_data_directory_cannot_be_added_again() -> None:
    cluster = Cluster(3)
    cluster.elect()
    host = cluster.hosts[leader(cluster)]
    gone = next(node for node in cluster.hosts if node != leader(cluster))
    outcomes: list[Outcome] = []
    host.peers.on_handshake(gone, "", 1, "its directory", SUPPORTED)
    remove(cluster, gone)
    host.peers.on_handshake(gone, "", 1, "an empty one", SUPPORTED)
    host.administer("default", AddMember(cluster.members[gone - 1]), outcomes.append)
    (outcome,) = outcomes
    assert isinstance(outcome, Refused)
    assert "is back with an empty data directory" in outcome.detail
    assert host.peers.on_handshake(gone, "", 2, "its directory", SUPPORTED) == ""
    administer(cluster, AddMember(cluster.members[gone - 1]))


@pytest.mark.slow
def test_removal_notice_from_a_lagging_member_is_ignored() -> None:
    cluster = Cluster(3)
    cluster.elect()
    host = cluster.hosts[3]
    ahead = messages.encode(messages.NotAMember(host.default.machine.applied + 1))
    level = messages.encode(messages.NotAMember(host.default.machine.applied))
    for body in (level, ahead):  # A node in contact with a leader ignores the notice.
        host.peer_input.on_frame(1, [(0, messages.KIND_NOT_A_MEMBER, body)])
        assert host.health() == (True, "ready")
    for node in (1, 2):
        cluster.kill(node)
    cluster.run(3000)
    host.peer_input.on_frame(4, [(0, messages.KIND_NOT_A_MEMBER, ahead)])
    host.peer_input.on_frame(1, [(0, messages.KIND_NOT_A_MEMBER, level)])
    assert "no leader" in host.health()[1]


@pytest.mark.slow
def test_database_created_by_a_write_grows_with_the_cluster_until_it_is_altered() -> None:
    cluster = Cluster(3)
    first = cluster.elect()
    gone = first % 3 + 1
    remove(cluster, gone)
    writes = [("SELECT", 1), ("SET", "k", 1), ("SELECT", 2), ("SET", "k", 2)]
    connection = cluster.connect(first)
    cluster.send(first, connection, *writes, ("KEYSPACE", "ALTER", ":db2", "REPLICAS", 2))
    cluster.run(1000)
    assert cluster.received(first, connection) == OK * 5
    administer(cluster, AddMember(cluster.members[gone - 1]))
    administer(cluster, PromoteMember(gone))
    cluster.run(10_000)
    groups = cluster.hosts[first].metadata_group.catalogue.keyspaces
    assert [len(groups[name].view.nodes) for name in (":db1", ":db2")] == [3, 2]
    assert cluster.hosts[gone].router.key_size(1, b"k") > 0


@pytest.mark.slow
def test_leader_learns_the_outcome_of_its_own_removal_despite_a_slow_follower():
    cluster = DelayedCluster(3)
    leader = cluster.elect()
    assert cluster.call(leader, ("KEYSPACE", "CREATE", "orders"), within_ms=4000) == b"+OK\r\n"
    cluster.distant, cluster.one_way_ms = {leader % 3 + 1}, 200
    outcomes = []
    cluster.hosts[leader].administer("default", RemoveMember(leader), outcomes.append)
    cluster.turn(leader)
    cluster.run(3000)
    assert [type(outcome) for outcome in outcomes] == [Done]
    assert not cluster.hosts[leader].default.is_leader
