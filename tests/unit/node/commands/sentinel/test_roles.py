"""Each address that a sentinel names reports the role that clients check."""

import msgspec
import pytest
from tests.support.memory_client import TextClient
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.formats.versions import SUPPORTED
from comity.node.clients.connection import REPLICA, SENTINEL
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, Member, TransferLeadership


class AddressedCluster(Cluster):
    """A cluster whose node N has the ordinary port 7000 + N."""

    def configured(self, config):
        members = tuple(Member(each.node, each.peer, f"host:{7000 + each.node}") for each in self.members)
        return msgspec.structs.replace(config, members=members)


@pytest.fixture
def cluster():
    return settled_cluster(AddressedCluster(3))


def open_ports(cluster, nodes):
    for node in nodes:
        host = cluster.hosts[node]
        host.sentinel_ports.set_own_ports(7400 + node, 7500 + node)
        for peer in cluster.hosts.keys() - {node}:
            host.peers.link_up(peer)
        cluster.turn(node)


def ports(client, command):
    return {int(row[row.index("port") + 1]) for row in client.call(f"SENTINEL {command}")}


@pytest.mark.slow
def test_sentinel_names_the_ports_that_report_each_role(cluster):
    open_ports(cluster, cluster.hosts)
    leader = cluster.elect()
    followers = cluster.hosts.keys() - {leader}
    for node in cluster.hosts:
        ordinary, sentinel = TextClient(cluster, node), TextClient(cluster, node, role=SENTINEL)
        for client in (ordinary, sentinel):
            for name in ("default", "mymaster"):
                assert client.call(f"SENTINEL get-master-addr-by-name {name}") == ["host", str(7000 + leader)]
                assert ports(client, f"REPLICAS {name}") == {7400 + each for each in followers}
        others = cluster.hosts.keys() - {node}
        assert ports(ordinary, "SENTINELS mymaster") == {7000 + each for each in others}
        assert ports(sentinel, "SENTINELS mymaster") == {7500 + each for each in others}


def test_role_info_and_hello_agree_on_each_port(cluster):
    leader = cluster.elect()
    node = leader % 3 + 1
    ordinary = TextClient(cluster, node)
    assert ordinary.call("ROLE")[0] == "master"
    assert {"role:master", "redis_mode:standalone"} <= set(ordinary.call("INFO").split())
    replica = TextClient(cluster, node, role=REPLICA)
    replica.call("RESET")
    assert replica.call("ROLE")[:4] == ["slave", "host", 7000 + leader, "connected"]
    expected = {
        "role:slave",
        f"master_port:{7000 + leader}",
        "master_link_status:up",
        "redis_mode:standalone",
    }
    assert expected <= set(replica.call("INFO").split())
    assert replica.call("HELLO 3")["role"] == "replica"
    sentinel = TextClient(cluster, node, role=SENTINEL)
    assert sentinel.call("ROLE") == ["sentinel", ["default", "mymaster"]]
    assert "redis_mode:sentinel" in sentinel.call("INFO server").split()
    assert sentinel.call("HELLO 3")["mode"] == "sentinel"


def test_without_replica_ports_only_a_keyspace_name_lists_the_ordinary_ports(cluster):
    followers = cluster.hosts.keys() - {cluster.elect()}
    client = TextClient(cluster, 1)
    assert ports(client, "SLAVES default") == {7000 + each for each in followers}
    assert ports(client, "SLAVES mymaster") == set()
    assert ports(TextClient(cluster, 1, role=SENTINEL), "SLAVES default") == set()


def test_node_without_a_replica_port_is_omitted_also_after_a_restart(cluster):
    leader = cluster.elect()
    follower = leader % 3 + 1
    open_ports(cluster, (leader, follower))
    client = TextClient(cluster, leader)
    assert ports(client, "REPLICAS default") == {7400 + follower}
    assert cluster.hosts[leader].peers.on_handshake(follower, "", 2, "", SUPPORTED) == ""
    assert ports(client, "REPLICAS default") == set()


@pytest.mark.slow_after_first
@pytest.mark.parametrize("command", ["SUBSCRIBE +switch-master", "PSUBSCRIBE *", "PSUBSCRIBE +s?itch-*"])
def test_failover_is_announced_under_both_names(cluster, command):
    leader = cluster.elect()
    listener = TextClient(cluster, leader % 3 + 1)
    listener.call(command)
    cluster.run(100)
    cluster.kill(leader)
    cluster.run(100)
    announced = [message.split()[:3] for *_, message in listener.replies()[:2]]
    assert announced == [[name, "host", str(7000 + leader)] for name in ("default", "mymaster")]


def test_leaders_are_polled_only_while_a_subscription_may_match(cluster):
    listener, host = TextClient(cluster, 1), cluster.hosts[1]
    timer = host.context.timers._timers[TimerId.SENTINEL]
    for command, polls in (("PSUBSCRIBE jobs.*", False), ("PSUBSCRIBE +*", True), ("PUNSUBSCRIBE +*", False)):
        listener.send(command)
        cluster.run(10)
        assert (timer.deadline_ns != NEVER) == polls


def test_keyspace_named_mymaster_takes_the_name(cluster):
    assert cluster.call(1, ("KEYSPACE", "CREATE", "mymaster", "REPLICAS", 2), within_ms=3000) == b"+OK\r\n"
    client = TextClient(cluster, 1)
    assert len(client.call("SENTINEL MASTERS")) == 2
    assert len(ports(client, "REPLICAS mymaster")) == 1


@pytest.mark.slow
def test_node_without_a_majority_names_only_the_master_of_a_keyspace_that_needs_none(cluster):
    assert cluster.call(1, ("KEYSPACE", "CREATE", "g", "REPLICATION", "gossip"), within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    for node in (2, 3):
        cluster.kill(node)
    replica = TextClient(cluster, 1, role=REPLICA)
    assert replica.call("SENTINEL get-master-addr-by-name default") is None
    assert replica.call("SENTINEL get-master-addr-by-name g") == ["host", "7001"]
    assert replica.call("ROLE")[2:4] in ([7002, "connect"], [7003, "connect"])
    assert "master_link_status:down" in replica.call("INFO replication").split()


@pytest.mark.slow
def test_moved_leader_becomes_the_master_once_nobody_subscribes(cluster):
    old = cluster.elect()
    listener, client, new = TextClient(cluster, 1), TextClient(cluster, 1), old % 3 + 1
    listener.call("SUBSCRIBE +switch-master")
    cluster.hosts[old].administer("default", TransferLeadership(new), lambda _: None)
    cluster.run(3000)
    assert listener.replies() == []
    assert client.call("SENTINEL get-master-addr-by-name default") == ["host", str(7000 + old)]
    listener.close()
    assert client.call("SENTINEL get-master-addr-by-name default") == ["host", str(7000 + new)]


@pytest.mark.slow
@pytest.mark.parametrize("subscribed", [False, True])
def test_node_without_a_replica_agrees_at_its_first_question_after_a_move(cluster, subscribed):
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICAS", 2), within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    old, new = cluster.hosts[1].metadata_group.catalogue.keyspaces["k"].view.nodes
    if subscribed:
        TextClient(cluster, new).call("SUBSCRIBE +switch-master")
    question = "SENTINEL get-master-addr-by-name k"
    assert TextClient(cluster, new).call(question) == ["host", str(7000 + old)]
    cluster.hosts[old].administer("k", TransferLeadership(new), lambda _: None)
    cluster.run(1000)
    for node in cluster.hosts:
        assert TextClient(cluster, node).call(question) == ["host", str(7000 + (old if subscribed else new))]


@pytest.mark.slow
def test_master_stays_after_a_move_while_a_client_polls_as_redisson_does(cluster):
    old = cluster.elect()
    new = old % 3 + 1
    poller = TextClient(cluster, new)
    question = "SENTINEL get-master-addr-by-name mymaster"

    def named():
        return {int(TextClient(cluster, node).call(question)[1]) - 7000 for node in cluster.hosts}

    for _ in range(2):
        poller.call(question)
        poller.call("SENTINEL SENTINELS mymaster")
        cluster.run(1000)
    cluster.hosts[old].administer("default", TransferLeadership(new), lambda _: None)
    cluster.run(3000)
    assert (cluster.elect(), named()) == (new, {old})
    poller.close()
    cluster.run(3000)
    assert named() == {new}
