"""Badly timed replica moves and member removals lose no data, and every move finishes."""

import base64

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.keyspaces import catalogue
from comity.keyspaces.catalogue import GroupSpec
from comity.node.groups.base import GroupHandle
from comity.node.groups.log.replica import LogReplica
from comity.replica import NEVER, Done, Outcome, TransferLeadership
from comity.replica.members import RemoveMember

OK = b"+OK\r\n"
ONE = b"$1\r\n1\r\n"
MODES = ["raft", "chain", "primary-backup", "gossip", "quorum", "paxos"]


def cluster_with(nodes: int = 4, replicas: int = 3, kind: str = "raft") -> Cluster:
    cluster = Cluster(nodes)
    cluster.elect()
    args = ("KEYSPACE", "CREATE", "k", "REPLICATION", kind, "REPLICAS", replicas)
    assert cluster.call(1, args, within_ms=3000) == OK
    cluster.run(500)
    assert cluster.call(1, ("SET", "k:a", 1), within_ms=500) == OK
    cluster.run(600)
    return cluster


def metadata_leader(cluster: Cluster) -> int:
    return next(node for node, host in cluster.hosts.items() if host.default.is_leader)


def keyspace(cluster: Cluster) -> GroupSpec:
    return cluster.hosts[metadata_leader(cluster)].metadata_group.catalogue.keyspaces["k"]


def group(cluster: Cluster, node: int) -> GroupHandle:
    return cluster.hosts[node].router.replicas[keyspace(cluster).number]


def log(cluster: Cluster, node: int) -> LogReplica:
    found = group(cluster, node)
    assert isinstance(found, LogReplica)
    return found


def leader(cluster: Cluster) -> int:
    """Return the leader of the keyspace's group."""
    return next(node for node in keyspace(cluster).view.nodes if log(cluster, node).is_leader)


def transfer(cluster: Cluster, name: str, source: int, target: int = 0) -> None:
    host = cluster.hosts[source]
    host.set_time(cluster.now_ns, cluster.wall_ms)
    host.administer(name, TransferLeadership(target), lambda outcome: None)
    cluster.turn(source)
    cluster.run(600)


def move_metadata_leader(cluster: Cluster, node: int) -> None:
    if metadata_leader(cluster) != node:
        transfer(cluster, "default", metadata_leader(cluster), node)
    assert metadata_leader(cluster) == node


def place_replicas(cluster: Cluster, nodes: tuple[int, ...]) -> None:
    """Place the keyspace on the given nodes, as KEYSPACE ALTER would."""
    host = cluster.hosts[metadata_leader(cluster)]
    found = keyspace(cluster)
    after = catalogue.alter(host.metadata_group.catalogue, "k", found.level, nodes, len(nodes))
    host.set_time(cluster.now_ns, cluster.wall_ms)
    host.metadata_group.propose(after, lambda replies: None)
    cluster.turn(host.config.node)


def remove(cluster: Cluster, node: int) -> Outcome:
    outcomes: list[Outcome] = []
    host = cluster.hosts[metadata_leader(cluster)]
    host.set_time(cluster.now_ns, cluster.wall_ms)
    host.administer("default", RemoveMember(node), outcomes.append)
    cluster.turn(host.config.node)
    for _ in range(2000):
        if outcomes:
            break
        cluster.run(1)
    return outcomes[0]


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("kind", MODES)
@pytest.mark.parametrize("replicas", [2, 3])
def test_removing_all_replicas_in_a_row_loses_no_data(kind: str, replicas: int) -> None:
    cluster = cluster_with(6, replicas, kind)
    move_metadata_leader(cluster, 6)
    for node in keyspace(cluster).nodes:
        if isinstance(remove(cluster, node), Done):
            cluster.kill(node)  # An operator shuts the node down once its removal is acknowledged.
    cluster.run(20_000)
    assert cluster.call(6, ("GET", "k:a"), within_ms=8000) == ONE


@pytest.mark.slow
def test_only_replica_can_be_removed_after_raising_the_replica_count() -> None:
    cluster = cluster_with(4, 1)
    replica = keyspace(cluster).nodes[0]
    move_metadata_leader(cluster, next(node for node in cluster.hosts if node != replica))
    args = ("KEYSPACE", "ALTER", "k", "REPLICAS", 3)
    assert cluster.call(metadata_leader(cluster), args, within_ms=3000) == OK
    for _ in range(5000):
        if isinstance(remove(cluster, replica), Done):
            break
        cluster.run(1)
    cluster.kill(replica)
    cluster.run(30_000)
    assert cluster.call(metadata_leader(cluster), ("GET", "k:a"), within_ms=6000) == ONE


@pytest.mark.slow
def test_outgoing_replica_answers_its_clients_without_throttling() -> None:
    cluster = cluster_with()
    node = next(node for node in keyspace(cluster).view.nodes if node != leader(cluster))
    # Let the replica catch up with its background throttle exhausted.
    log(cluster, node).is_catching_up = True
    cluster.hosts[node].context.catch_up_throttle.until_ns = NEVER
    assert cluster.call(node, ("SET", "k:a", 2), within_ms=10) == OK


@pytest.mark.slow
def test_leadership_moves_only_after_the_new_replicas_have_caught_up() -> None:
    cluster = cluster_with(6)
    cluster.run(10_000)
    before = leader(cluster)
    first = next(node for node in keyspace(cluster).view.nodes if node != before)
    place_replicas(cluster, (first, 5, 6))
    while set(keyspace(cluster).view.nodes) != {first, 5, 6}:
        assert leader(cluster) == before
        cluster.run(1)
    cluster.run(2000)
    assert leader(cluster) == first


@pytest.mark.slow
def test_member_that_a_replica_move_still_needs_is_not_removed() -> None:
    cluster = cluster_with(7)
    move_metadata_leader(cluster, 7)
    leading = leader(cluster)
    place_replicas(cluster, (4, 5, 6))
    for _ in range(3000):
        view = keyspace(cluster).view
        if view.nodes == (4, 5, 6):
            break
        if view.joining and log(cluster, leading).core.members.learners == (4, 5, 6):
            cluster.cut.add((7, leading))  # The group's leader misses the next view.
        cluster.run(1)
    for node in (1, 2, 3):
        if node != leading and isinstance(remove(cluster, node), Done):
            cluster.kill(node)
    cluster.cut = set()
    cluster.run(20_000)
    assert cluster.call(7, ("GET", "k:a"), within_ms=6000) == ONE
    assert not keyspace(cluster).view.outgoing


@pytest.mark.slow
def test_group_led_by_a_removed_member_gets_a_new_leader_and_moves() -> None:
    cluster = cluster_with(5)
    if leader(cluster) == metadata_leader(cluster):
        transfer(cluster, "k", leader(cluster))
    gone = leader(cluster)
    assert gone != metadata_leader(cluster)
    assert isinstance(remove(cluster, gone), Done)
    cluster.run(20_000)
    view = keyspace(cluster).view
    assert gone not in view.everyone()
    assert log(cluster, view.nodes[0]).core.members.voters == tuple(sorted(view.nodes))


@pytest.mark.slow
def test_initial_replicas_that_never_connected_bootstrap_after_a_restart() -> None:
    cluster = Cluster(5)
    cluster.elect()
    founders = (1, 2, 3)
    move_metadata_leader(cluster, 5)
    cluster.cut = {(one, other) for one in founders for other in founders if one != other}
    assert cluster.call(5, ("KEYSPACE", "CREATE", "k", "REPLICAS", 3), within_ms=4000) == OK
    assert keyspace(cluster).nodes == founders
    connection = cluster.connect(5)
    cluster.send(5, connection, ("KEYSPACE", "ALTER", "k", "REPLICAS", 4))
    cluster.run(1000)
    for node in founders:
        cluster.kill(node)
    cluster.run(100)
    for node in founders:
        cluster.start(node)
    cluster.cut = set()
    cluster.run(15_000)
    assert cluster.call(5, ("SET", "k:a", 1), within_ms=6000) == OK
    assert len(keyspace(cluster).view.nodes) == 4


@pytest.mark.slow
def test_joining_node_serves_reads_throughout_the_move() -> None:
    cluster = cluster_with(4)
    joining = next(node for node in cluster.hosts if node not in keyspace(cluster).nodes)
    connection = cluster.connect(1)
    cluster.send(1, connection, ("KEYSPACE", "ALTER", "k", "REPLICAS", 4))
    replies = []
    for _ in range(600):
        replies.append(cluster.call(joining, ("GET", "k:a"), within_ms=5))
        cluster.run(1)
    assert set(replies) == {ONE}
    assert joining in keyspace(cluster).view.nodes


@pytest.mark.slow
@pytest.mark.ci_cases("quorum", "chain")
@pytest.mark.parametrize("kind", ["gossip", "quorum", "paxos", "chain"])
def test_future_replica_proxies_until_it_is_in_the_view(kind: str) -> None:
    cluster = cluster_with(5, kind=kind)
    move_metadata_leader(cluster, 1)
    assert keyspace(cluster).view.nodes == (1, 2, 3)
    cluster.cut = {pair for other in (1, 2, 3, 5) for pair in ((4, other), (other, 4))}
    place_replicas(cluster, (1, 2, 3, 4))
    cluster.run(1500)
    place_replicas(cluster, (1, 2, 3, 4, 5))
    cluster.run(20)
    for _ in range(10):
        # Some attempts are proxied to the partitioned node 4. Any other replica can serve them.
        if cluster.call(5, ("SET", "k:b", 2), within_ms=3000) == OK:
            break
    assert cluster.call(1, ("GET", "k:b"), within_ms=3000) == b"$1\r\n2\r\n"


def session_of(cluster: Cluster, node: int, connection: int) -> dict[int, bytes]:
    cluster.send(node, connection, ("COMITY.SESSION",))
    cluster.run(10)
    token = cluster.received(node, connection).split(b"\r\n")[1]
    return msgspec.msgpack.decode(base64.urlsafe_b64decode(token), type=dict[int, bytes])


def test_late_reply_from_a_removed_local_replica_updates_the_session() -> None:
    cluster = cluster_with(4)
    move_metadata_leader(cluster, 4)
    leading = leader(cluster)
    node = next(node for node in keyspace(cluster).nodes if node != leading)
    connection = cluster.connect(node)
    cluster.cut = {(leading, node)}
    cluster.send(node, connection, ("SET", "k:s", "x"))
    cluster.run(5)
    host = cluster.hosts[node]
    # The view that removes this replica arrives before the reply.
    host.factory.serve_by_proxy(keyspace(cluster))
    cluster.cut = set()
    cluster.run(400)  # The timeout, and a heartbeat interval in which the loss is confirmed.
    assert cluster.received(node, connection) == OK
    seen = session_of(cluster, node, connection)[keyspace(cluster).number]
    assert int.from_bytes(seen, "big") >= log(cluster, node).machine.applied


@pytest.mark.slow
def test_read_after_watch_is_not_older_than_the_watched_version() -> None:
    cluster = cluster_with(4)
    leading = leader(cluster)
    node = next(node for node in cluster.hosts if node not in keyspace(cluster).nodes)
    lagging = next(node for node in keyspace(cluster).nodes if node != leading)
    cluster.cut = {(leading, lagging)}
    assert cluster.call(leading, ("SET", "k:x", "1"), within_ms=200) == OK
    host = cluster.hosts[node]
    connection = cluster.connect(node)
    up = set(host.peers.up)
    host.peers.up = {leading}
    cluster.send(node, connection, ("COMITY.CONSISTENCY", "eventual"), ("WATCH", "k:x"))
    cluster.run(20)
    assert cluster.received(node, connection) == OK * 2
    host.peers.up = {lagging}  # The connection to the replica that served WATCH goes down.
    cluster.send(node, connection, ("GET", "k:x"))
    cluster.run(20)
    assert cluster.received(node, connection) == b""
    host.peers.up = up
    cluster.cut = set()
    cluster.run(400)
    assert cluster.received(node, connection) == ONE


@pytest.mark.slow_after_first
@pytest.mark.parametrize("word", ["WATCH", "watch", "Watch"])
def test_watch_is_proxied_in_any_letter_case(word: str) -> None:
    cluster = cluster_with()
    other = next(node for node in cluster.hosts if node not in keyspace(cluster).nodes)
    assert cluster.call(other, (word, "k:a"), within_ms=200) == OK


@pytest.mark.slow
def test_nodes_without_replicas_send_heartbeats_so_no_replica_is_avoided() -> None:
    cluster = cluster_with(nodes=5, kind="chain")
    cluster.run(8000)
    control = cluster.hosts[metadata_leader(cluster)].reconciler.controller
    assert control.degraded_nodes == ()
    assert set(keyspace(cluster).view.nodes) == set(keyspace(cluster).nodes)


@pytest.mark.slow
def test_keyspace_lead_sets_a_lasting_leader() -> None:
    cluster = cluster_with(5)
    cluster.run(10_000)
    before = leader(cluster)
    chosen = next(node for node in keyspace(cluster).nodes if node != before)
    away = next(node for node in cluster.hosts if node not in keyspace(cluster).nodes)
    assert b"has no replica of this keyspace" in cluster.call(
        1, ("KEYSPACE", "LEAD", "k", away), within_ms=3000
    )
    assert b"specify a node ID" in cluster.call(1, ("KEYSPACE", "LEAD", "k"), within_ms=3000)
    assert b"member transfer" in cluster.call(1, ("KEYSPACE", "LEAD", "default", 1), within_ms=3000)
    assert cluster.call(away, ("KEYSPACE", "LEAD", "k", chosen), within_ms=3000) == OK
    cluster.run(6000)
    assert leader(cluster) == chosen
    cluster.run(20_000)
    assert leader(cluster) == chosen, "the chosen leader remains"


@pytest.mark.parametrize("kind", ["chain", "paxos"])
def test_keyspace_lead_is_rejected_in_modes_without_elections(kind: str) -> None:
    cluster = cluster_with(3, kind=kind)
    rejection = cluster.call(1, ("KEYSPACE", "LEAD", "k", 2), within_ms=3000)
    assert rejection.startswith(b"-ERR cannot choose the leader of a " + kind.encode())
