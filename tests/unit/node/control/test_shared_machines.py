"""With several nodes on each of three machines, no two replicas of a shard share a machine."""

from collections import Counter

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster

from comity.keyspaces.catalogue import Catalogue
from comity.node.runtime.messages.core import Load
from comity.placement import Machine
from comity.replica import RemoveMember

pytestmark = pytest.mark.slow

MACHINES = "aabbcc"


class NamedMachines(Cluster):
    def machine(self, node: int) -> Machine:
        return Machine({"machine": self.zones[node - 1]})


def on_machines(machines: str = MACHINES, kind: type[Cluster] = Cluster) -> Cluster:
    cluster = started(len(machines), kind, zones=machines)
    cluster.run(1400)
    return cluster


def change(cluster: Cluster, command: str) -> None:
    assert cluster.call(1, tuple(command.split()), within_ms=20_000)[:1] == b"+"
    for _ in range(100):
        cluster.run(200)
        if not (catalogue(cluster).migrations or catalogue(cluster).desired):
            return
    pytest.fail("the migration did not end")


def catalogue(cluster: Cluster) -> Catalogue:
    return cluster.hosts[1].metadata_group.catalogue


def placements(cluster: Cluster, keyspace: str) -> list[str]:
    """Return the machines of each shard's replicas."""
    groups = catalogue(cluster).groups_of(keyspace)
    return ["".join(sorted(cluster.zones[node - 1] for node in group.nodes)) for group in groups]


def test_shards_are_spread_over_machines_and_evenly_over_their_nodes() -> None:
    cluster = on_machines("aaaabbbbcccc")
    change(cluster, "KEYSPACE ALTER default SHARDS 12 REPLICAS 3")
    assert placements(cluster, "default") == ["abc"] * 12
    groups = catalogue(cluster).groups_of("default")
    assert set(Counter(node for group in groups for node in group.nodes).values()) == {3}
    assert len({group.nodes[0] for group in groups}) == 12


def test_database_on_all_nodes_keeps_one_replica_on_each_machine() -> None:
    cluster = on_machines()
    cluster.call(1, ("SELECT", 1), ("SET", "k", "v"))
    cluster.run(2000)
    assert placements(cluster, ":db1") == [MACHINES]
    change(cluster, "KEYSPACE ALTER :db1 REPLICAS 3")
    assert placements(cluster, ":db1") == ["abc"]


@pytest.mark.ci_cases("primary-backup", "quorum")
@pytest.mark.parametrize("replication", ["raft", "chain", "primary-backup", "quorum"])
def test_shards_made_while_a_machine_is_down_work_and_leave_it_a_replica(replication: str) -> None:
    cluster = on_machines()
    assert cluster.call(1, ("SET", "k:old", "v")) == b"+OK\r\n"
    cluster.kill(5)
    cluster.kill(6)
    cluster.run(3000)
    change(cluster, f"KEYSPACE CREATE k REPLICATION {replication} SHARDS 4 REPLICAS 3")
    assert placements(cluster, "k") == ["abc"] * 4
    assert cluster.call(1, ("GET", "k:old"), within_ms=3000) == b"$1\r\nv\r\n"
    for number in range(12):
        assert cluster.call(1, ("SET", f"k:{number}", "v"), within_ms=3000) == b"+OK\r\n"


def test_replicas_that_share_a_machine_move_apart_once_they_may() -> None:
    cluster = on_machines()
    change(cluster, "KEYSPACE CREATE k SHARDS 2 REPLICAS 3 NODES 1,2,3")
    assert cluster.call(1, ("SET", "k:1", "v")) == b"+OK\r\n"
    cluster.run(20_000)
    assert placements(cluster, "k") == ["aab"] * 2
    change(cluster, "KEYSPACE ALTER k NODES any")
    cluster.run(20_000)
    assert placements(cluster, "k") == ["abc"] * 2
    assert "shares fewer labels" in str(catalogue(cluster).decisions)
    cluster.kill(1)
    cluster.kill(2)
    cluster.run(3000)
    assert cluster.call(3, ("GET", "k:1"), within_ms=3000) == b"$1\r\nv\r\n"


def kill(cluster: Cluster, *nodes: int) -> None:
    for node in nodes:
        cluster.kill(node)
    cluster.run(3000)


def remove(cluster: Cluster, node: int) -> None:
    cluster.hosts[leader := cluster.elect()].router.default.administer(RemoveMember(node), print)
    cluster.turn(leader)
    cluster.run(3000)
    assert node not in cluster.hosts[1].metadata_group.members.everyone()


@pytest.mark.soak_after_first
@pytest.mark.parametrize("machines", [MACHINES, "aabbccdd"])
def test_keyspaces_get_one_replica_on_each_machine_and_survive_its_loss(machines: str) -> None:
    cluster, each = on_machines(machines, NamedMachines), machines[::2]
    change(cluster, "KEYSPACE ALTER default SHARDS 2")
    change(cluster, "KEYSPACE CREATE k")
    assert Client(cluster, 1, 1)("SET k v") == OK
    kill(cluster, len(machines) - 1, len(machines))
    for database, key in ((0, "a"), (0, "b"), (0, "k:1"), (1, "k"), (2, "new")):
        assert Client(cluster, 1, database).pipeline(f"SET {key} w", f"GET {key}") == [OK, b"w"]
    for name in ("default", "k", ":db1", ":db2"):
        assert set(placements(cluster, name)) == {each}


def test_replicas_added_while_a_machine_is_down_wait_for_it() -> None:
    cluster = on_machines(kind=NamedMachines)
    change(cluster, "KEYSPACE CREATE k REPLICAS 1 NODES 1")
    kill(cluster, 5, 6)
    change(cluster, "KEYSPACE ALTER k REPLICAS 3 NODES any")
    assert placements(cluster, "k") == ["abc"]


def test_replicas_of_a_removed_machine_do_not_move_to_one_that_has_their_shard() -> None:
    cluster = on_machines("aabbccdd", NamedMachines)
    change(cluster, "KEYSPACE CREATE k SHARDS 2")
    change(cluster, "KEYSPACE CREATE three SHARDS 4 REPLICAS 3")
    assert Client(cluster, 1, 1)("SET k v") == OK
    kill(cluster, 7, 8)
    remove(cluster, 7)
    remove(cluster, 8)
    assert {each for name in ("k", "three", ":db1") for each in placements(cluster, name)} == {"abc"}
    assert catalogue(cluster).keyspaces[":db1"].replicas == 3

    change(cluster, "KEYSPACE ALTER k CONSISTENCY sequential")
    assert placements(cluster, "k") == ["abc"] * 2
    assert b"need 4 machines" in cluster.call(1, ("KEYSPACE", "ALTER", "k", "SHARDS", 3), within_ms=3000)
    policy = cluster.hosts[1].reconciler.controller.rebalancer.split_merge
    for name, is_split in (("k", False), ("three", True)):
        loads = {1: Load(0, {}, {catalogue(cluster).groups_of(name)[0].number: 1 << 40})}
        assert (policy.next_change(catalogue(cluster), loads, 6) is not None) == is_split
    change(cluster, "KEYSPACE ALTER k SHARDS 3 REPLICAS 3")
    assert placements(cluster, "k") == ["abc"] * 3


def test_default_keyspace_leaves_the_metadata_group_for_a_replica_on_each_machine() -> None:
    cluster = on_machines(kind=NamedMachines)
    change(cluster, "KEYSPACE ALTER default REPLICAS 3")
    assert placements(cluster, "default") == ["abc"]
