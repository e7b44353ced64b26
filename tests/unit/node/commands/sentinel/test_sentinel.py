"""Redis Sentinel commands: any node names a live master, also after a failover."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply


def call(cluster: Cluster, node: int, *args: str) -> object:
    return parse_reply(cluster.call(node, args, within_ms=500), encoding="utf-8")


def fields(row: object) -> dict[str, str]:
    assert isinstance(row, list)
    return dict(zip(row[::2], row[1::2], strict=True))


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICAS", 2), within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    return cluster


def test_every_node_reports_the_leader_as_master(cluster: Cluster) -> None:
    leader = next(node for node, host in cluster.hosts.items() if host.default.is_leader)
    for node in cluster.hosts:
        assert call(cluster, node, "SENTINEL", "get-master-addr-by-name", "nothing") is None
        masters = call(cluster, node, "SENTINEL", "MASTERS")
        assert isinstance(masters, list)
        by_name = {master["name"]: master for master in map(fields, masters)}
        assert by_name.keys() == {"default", "k", "mymaster"}
        assert by_name["default"]["runid"] == call(cluster, leader, "SENTINEL", "MYID")
        assert (by_name["default"]["flags"], by_name["default"]["num-slaves"]) == ("master", "2")
        assert by_name["k"]["num-slaves"] == "1"
        assert len(call(cluster, node, "SENTINEL", "SENTINELS", "default")) == 2  # type: ignore[arg-type]


def test_dead_node_is_reported_as_down_and_not_as_master(cluster: Cluster) -> None:
    leader = next(node for node, host in cluster.hosts.items() if host.default.is_leader)
    gone = call(cluster, leader, "SENTINEL", "MYID")
    other = next(node for node in cluster.hosts if node != leader)
    cluster.kill(leader)
    assert fields(call(cluster, other, "SENTINEL", "MASTER", "default"))["runid"] != gone
    cluster.run(3000)
    replicas = call(cluster, other, "SENTINEL", "REPLICAS", "default")
    assert isinstance(replicas, list)
    assert {each["runid"] for each in map(fields, replicas) if "s_down" in each["flags"]} == {gone}
    assert str(call(cluster, other, "SENTINEL", "CKQUORUM", "default")).startswith("OK 2 usable")
    assert "No such master" in str(call(cluster, other, "SENTINEL", "MASTER", "nothing"))


def test_valkeys_names_of_subcommands_give_the_same_replies() -> None:
    cluster = Cluster(3)
    cluster.elect()
    for new, old, *args in (
        ("get-primary-addr-by-name", "GET-MASTER-ADDR-BY-NAME", "default"),
        ("PRIMARY", "MASTER", "mymaster"),
        ("PRIMARIES", "MASTERS"),
    ):
        reply = call(cluster, 1, "SENTINEL", new, *args)
        assert isinstance(reply, list)
        assert reply == call(cluster, 1, "SENTINEL", old, *args)
