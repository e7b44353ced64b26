"""`/livez` and `/readyz` on in-memory clusters, compared with what a client gets from the same node."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.server.admin.http import Request, Response
from comity.server.admin.probes import answer_probe

MODES = ("raft", "paxos", "chain", "primary-backup", "quorum", "gossip")


def probe(cluster: Cluster, node: int, target: str, method: str = "GET") -> Response | None:
    path, _, query = target.partition("?")
    request = Request(
        method=method, path=path, query=query, headers={}, body=b"", local="192.0.2.1", remote="192.0.2.9"
    )
    return answer_probe(cluster.hosts[node], request)


def status(cluster: Cluster, node: int, target: str, method: str = "GET") -> int:
    response = probe(cluster, node, target, method)
    assert response is not None
    return response.status


def cluster_with(*commands: str) -> Cluster:
    cluster = Cluster()
    cluster.elect()
    for command in commands:
        assert cluster.call(1, tuple(command.split()), within_ms=5000) == b"+OK\r\n"
    cluster.run(500)
    return cluster


def isolate_first_node(cluster: Cluster) -> None:
    cluster.kill(2)
    cluster.kill(3)
    cluster.run(4000)


def accepts_write(cluster: Cluster, node: int, keyspace: str) -> bool:
    return cluster.call(node, ("SET", f"{keyspace}:key", "value"), within_ms=200) == b"+OK\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("with_users", [False, True])
@pytest.mark.parametrize("mode", MODES)
def test_keyspace_is_ready_exactly_when_it_accepts_writes(mode: str, with_users: bool) -> None:
    users = ["ACL SETUSER shop on >password"] * with_users
    cluster = cluster_with(f"KEYSPACE CREATE carts REPLICATION {mode}", *users)
    for node in cluster.hosts:
        assert status(cluster, node, "/readyz?keyspace=carts") == status(cluster, node, "/readyz") == 200

    isolate_first_node(cluster)

    assert accepts_write(cluster, 1, "carts") == (mode == "gossip")
    expected = 200 if mode == "gossip" else 503
    assert status(cluster, 1, "/readyz?keyspace=carts") == status(cluster, 1, "/readyz") == expected
    assert status(cluster, 1, "/readyz?keyspace=default") == 503
    assert status(cluster, 1, "/readyz?leader") == 503
    assert status(cluster, 1, "/livez") == 200
    assert not cluster.hosts[1].health()[0]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("mode", MODES)
def test_keyspace_is_ready_again_after_one_node_fails(mode: str) -> None:
    cluster = cluster_with(f"KEYSPACE CREATE carts REPLICATION {mode}")
    cluster.kill(1)
    cluster.run(5000)
    assert accepts_write(cluster, 2, "carts")
    assert status(cluster, 2, "/readyz?keyspace=carts") == 200


def test_keyspace_on_another_node_is_ready_only_while_that_node_is_up() -> None:
    cluster = cluster_with("KEYSPACE CREATE carts REPLICAS 1 NODES 3")
    assert status(cluster, 1, "/readyz?keyspace=carts") == 200
    cluster.kill(3)
    cluster.run(2000)
    assert status(cluster, 1, "/readyz?keyspace=carts") == 503
    assert status(cluster, 1, "/readyz") == 200


def test_unknown_name_gets_the_same_response_as_a_known_one() -> None:
    cluster = cluster_with("KEYSPACE CREATE carts")
    names = ("carts", "default", "missing", "%ff%00", ":db7", "carts:1")
    assert {probe(cluster, 1, f"/readyz?keyspace={name}") for name in names} == {probe(cluster, 1, "/livez")}
    isolate_first_node(cluster)
    (response,) = {probe(cluster, 1, f"/readyz?keyspace={name}") for name in names}
    assert response is not None
    assert (response.status, response.body) == (503, b"not ready\n")


@pytest.mark.slow
def test_node_that_starts_without_a_majority_is_ready_once_it_stops_waiting_for_one() -> None:
    cluster = cluster_with("KEYSPACE CREATE carts REPLICATION gossip")
    isolate_first_node(cluster)
    cluster.kill(1)
    cluster.start(1)
    cluster.run(1000)
    assert not accepts_write(cluster, 1, "carts")
    assert status(cluster, 1, "/readyz?keyspace=carts") == status(cluster, 1, "/readyz") == 503
    assert status(cluster, 1, "/livez") == 200
    cluster.run(3000)
    assert accepts_write(cluster, 1, "carts")
    assert status(cluster, 1, "/readyz?keyspace=carts") == status(cluster, 1, "/readyz") == 200
    assert status(cluster, 1, "/readyz?keyspace=default") == 503


def passing(cluster: Cluster, query: str) -> set[int]:
    return {node for node in cluster.hosts if status(cluster, node, f"/readyz?{query}") == 200}


def test_only_the_leader_passes_the_leader_check_until_it_stops() -> None:
    cluster = cluster_with()
    first = cluster.hosts[1].router.default.leader
    for query in ("leader", "leader=true", "leader&keyspace=default", "keyspace=:db7&leader"):
        assert passing(cluster, query) == {first}
    cluster.hosts[first].stop()
    assert not passing(cluster, "leader")
    cluster.run(2000)
    assert passing(cluster, "leader") == {cluster.hosts[first % 3 + 1].router.default.leader} != {first}


@pytest.mark.slow
def test_leader_check_follows_each_database() -> None:
    cluster = cluster_with()
    for node in cluster.hosts:
        words = f"KEYSPACE ALTER :db{node} REPLICAS 1 NODES {node}".split()
        assert cluster.call(1, tuple(words), within_ms=5000) == b"+OK\r\n"
        cluster.run(3000)
        assert passing(cluster, f"keyspace=:db{node}&leader") == {node}


def test_leader_check_does_not_reveal_whether_a_keyspace_exists() -> None:
    cluster = cluster_with("KEYSPACE CREATE carts")
    (response,) = {probe(cluster, 1, f"/readyz?keyspace={name}&leader") for name in ("carts", "missing", "")}
    assert response is not None
    assert response.status == 400


def test_stopping_node_is_not_ready() -> None:
    cluster = cluster_with()
    cluster.hosts[1].stop()
    assert status(cluster, 1, "/readyz") == 503


def test_invalid_probe_is_rejected() -> None:
    cluster = cluster_with()
    for query in (
        "keyspace=",
        "keyspace",
        "keyspaces=a",
        "keyspace=a&keyspace=b",
        "leader=0",
        "leader&writes",
    ):
        assert status(cluster, 1, f"/readyz?{query}") == 400
    assert status(cluster, 1, "/livez", "POST") == status(cluster, 1, "/readyz", "POST") == 405
    assert probe(cluster, 1, "/livez/../status") is None


def test_allowlist_applies_to_readiness_but_not_to_liveness() -> None:
    cluster = cluster_with("CONFIG SET comity-allow 10.0.0.0/8")
    assert probe(cluster, 1, "/readyz") is None
    assert status(cluster, 1, "/livez") == 200
