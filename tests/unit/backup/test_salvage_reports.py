"""A salvage of generated clusters reports every group once, and has every key that it does not warn of."""

import random

import pytest
from tests.support.backup_cluster import image_contents
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

from comity.backup.salvage import salvage
from comity.store.engines.memory import MemoryEngine

NODES = (1, 2, 3)
LOGGED, LEADERLESS = ("raft", "chain", "primary-backup"), ("paxos", "quorum", "gossip")


def write_keys(client, draw, names, count):
    """Write new keys, and return the keyspace of each."""
    keys = {f"{name}:{draw.getrandbits(40)}".encode(): name for name in draw.choices(names, k=count)}
    assert client.pipeline(*(["SET", key, "v"] for key in keys)) == [OK] * len(keys)
    client.cluster.run(300)
    return keys


def check_report(report, group, number, survivors):
    """Compare the report on a group with the survivors' replicas."""
    replicas = {node: survivors[node].router.replicas[number] for node in group.nodes if node in survivors}
    assert report.replication == group.replication
    assert report.lost.startswith("ALL data") == (not replicas)
    if not replicas or group.replication in LEADERLESS:
        assert (set(report.nodes), report.last_index, report.stamp_ms) == (set(replicas), 0, 0)
    else:
        (node,) = report.nodes
        assert report.last_index == max(each.machine.applied for each in replicas.values())
        machine = replicas[node].machine
        assert (report.last_index, report.stamp_ms) == (machine.applied, machine.stamp_ms)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_salvage_reports_each_group_as_its_survivors_have_it(seed):
    draw, cluster = random.Random(seed), started()
    leader = cluster.elect()
    client, modes = Client(cluster, leader), {"a": "raft", "b": draw.choice(LOGGED)}
    modes["c"] = draw.choice(LEADERLESS)
    for name, mode in modes.items():
        options = f"REPLICAS {draw.choice((1, 3))} SHARDS {draw.randint(1, 3) if name == 'a' else 1}"
        assert client(f"KEYSPACE CREATE {name} REPLICATION {mode} {options}") == OK
        run_until_settled(cluster)
    keys = write_keys(client, draw, ["default", *modes], 30)
    lagging = draw.choice([node for node in NODES if node != leader])
    cluster.cut = {pair for node in NODES for pair in ((node, lagging), (lagging, node))}
    late_keys = write_keys(client, draw, ["default"], 3)

    catalogue = cluster.hosts[leader].metadata_group.catalogue
    groups = {each.number: each for name in modes for each in catalogue.groups_of(name)}
    described = cluster.hosts[leader].backup.describe_groups()
    for count in NODES:
        survivors = {node: cluster.hosts[node] for node in draw.sample(NODES, count)}
        image, reports = salvage(list(survivors.values()), MemoryEngine())
        assert sorted(each.name for each in reports) == sorted(described[each].name for each in (0, *groups))
        by_name = {each.name: each for each in reports}
        for number, group in groups.items():
            check_report(by_name[described[number].name], group, number, survivors)
        assert by_name["default"].last_index == max(
            each.default.machine.applied for each in survivors.values()
        )

        lost = {number for number in groups if by_name[described[number].name].lost.startswith("ALL data")}
        table = cluster.hosts[leader].router.tables[0]
        expected = {key for key in keys if table.route_key(key).number not in lost}
        if survivors.keys() != {lagging}:
            expected |= late_keys.keys()
        assert image_contents(image).keys() == expected
