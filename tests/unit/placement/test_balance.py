"""Replica placement across failure domains, and rebalancing by load."""

import random
from collections import Counter
from collections.abc import Sequence

import pytest

from comity.keyspaces.catalogue import Catalogue, DesiredState, choose_nodes, with_groups
from comity.keyspaces.databases import with_replica_count_updated
from comity.placement import Layout, Machine
from comity.placement.balance import GroupLoad, Step, plan
from comity.placement.machines import default_replicas, with_absent_locations

PLACES = [("a", "A"), ("a", "A"), ("a", "B"), ("b", "C"), ("b", "C"), ("c", "D")]
"""The zone and machine of each node."""


def placed(count: int, nodes: int, replicas: int, commands: float = 10) -> list[GroupLoad]:
    """Return `count` groups assigned to the nodes round-robin."""
    all_nodes = tuple(range(1, nodes + 1))
    return [
        GroupLoad(
            f"g{number}", tuple((number + step) % nodes + 1 for step in range(replicas)), all_nodes, commands
        )
        for number in range(count)
    ]


def utilization(groups: Sequence[GroupLoad], speeds: dict[int, float]) -> dict[int, float]:
    """Return each node's utilization, given its groups and its relative speed."""
    work = dict.fromkeys(speeds, 0.0)
    for group in groups:
        for node in group.nodes:
            work[node] += group.weighted_command_rate(node)
    return {node: work[node] / speeds[node] / 1000 for node in speeds}


def after(groups: Sequence[GroupLoad], steps: Sequence[Step]) -> list[GroupLoad]:
    nodes = {step.name: step.nodes for step in steps}
    return [group._replace(nodes=nodes.get(group.name, group.nodes)) for group in groups]


def balanced(groups: Sequence[GroupLoad], speeds: dict[int, float]) -> list[GroupLoad]:
    """Apply rebalancing plans until none is proposed, and return the resulting groups."""
    found = list(groups)
    for _ in range(5):
        steps = plan(found, utilization(found, speeds), {})
        if not steps:
            return found
        found = after(found, steps)
    raise AssertionError(f"rebalancing does not converge: {steps}")


def test_replicas_spread_across_zones_and_prefer_less_loaded_nodes() -> None:
    machines = {node: Machine({"zone": "ab"[node % 2]}) for node in range(1, 7)}
    assert Layout(machines, [(1, 2), (1, 4), (1, 3), (2, 4)]).choose([1, 2, 3, 4], 2) == [3, 2]
    assert Layout(machines, [(2,)] * 100).choose([3, 5, 2], 2, beside=[1]) == [2, 3]
    assert Layout(groups=[(1,)]).choose([1, 2, 3], 3) == [2, 3, 1]


def test_groups_use_few_copysets_and_leaders_are_spread_evenly() -> None:
    """Nine groups of three on nine nodes form three copysets, and each node leads one group."""
    groups: list[tuple[int, ...]] = []
    for number in range(9):
        groups.append(choose_nodes(range(1, 10), 3, number, Layout(groups=groups)))
    assert len({frozenset(nodes) for nodes in groups}) == 3
    assert sorted(nodes[0] for nodes in groups) == [*range(1, 10)]


def test_replicas_share_as_few_labels_as_possible() -> None:
    machines = {
        node: Machine({"zone": zone, "machine": machine}) for node, (zone, machine) in enumerate(PLACES, 1)
    }
    chosen = Layout(machines).choose(range(1, 7), 3)
    assert sorted(machines[node].labels["zone"] for node in chosen) == ["a", "b", "c"]
    two = Layout(machines).choose((1, 2, 3), 2)
    assert {machines[node].labels["machine"] for node in two} == {"A", "B"}


def on_machines(names: str) -> dict[int, Machine]:
    return {node: Machine({"machine": name}) for node, name in enumerate(names, 1)}


@pytest.mark.parametrize(("names", "replicas"), [("a", 1), ("aaaa", 3), ("aabbcc", 3), ("aabbccddee", 5)])
def test_default_is_a_replica_on_each_machine_but_three_if_possible(names: str, replicas: int) -> None:
    nodes = range(1, len(names) + 1)
    assert default_replicas(nodes, on_machines(names)) == replicas
    assert default_replicas(nodes, {}) == len(names)


def test_another_machine_counts_for_more_than_another_zone() -> None:
    places = enumerate(["aA", "bE", "bE", "aB", "aC", "aD"], 1)
    machines = {node: Machine({"zone": zone, "machine": name}) for node, (zone, name) in places}
    assert sorted(Layout(machines).choose(range(1, 7), 5)) == [1, 2, 4, 5, 6]


def test_lost_replica_goes_to_a_working_node_and_shares_a_machine_only_as_before() -> None:
    layout = Layout(on_machines("aabbccc"))
    assert layout.refill((1, 3, 5), (1, 3), (2, 4, 6, 7), 1, up=(2, 4, 7)) == [1, 3, 7]
    assert layout.refill((1, 3, 5), (1, 3), (2, 4), 1, up=(2, 4)) == [1, 3]
    assert layout.refill((1, 2, 3, 4, 5), (1, 3, 4, 5), (6,), 1, up=(6,)) == [1, 3, 4, 5, 6]
    assert Layout(on_machines("aaa")).refill((1,), (1,), (2, 3), 2, up=(2, 3)) == [1, 2, 3]


def test_balancing_never_gives_one_machine_the_majority_of_five_replicas() -> None:
    machines, nodes = on_machines("aaaabbbbcccc"), tuple(range(1, 13))
    busy = dict.fromkeys(nodes, 0.9) | {3: 0.0, 4: 0.0}
    groups = [GroupLoad(f"g{number}", (5, 6, 1, 2, 9), nodes, 100) for number in range(8)]
    crowded = [GroupLoad("g", (1, 2, 3, 5, 9), nodes, 0)]
    for before, load in ((groups, busy), (crowded, dict.fromkeys(nodes, 0.0))):
        for group in after(before, plan(before, load, machines)):
            assert sorted(Counter((node - 1) // 4 for node in group.nodes).values()) == [1, 2, 2]


def test_machine_that_is_down_is_missed_whatever_other_labels_its_nodes_have() -> None:
    machines = {n: Machine({"machine": name, "disk": str(n % 2)}) for n, name in enumerate("aabbcc", 1)}
    assert with_absent_locations([1, 2, 3, 4], list(machines), 3, machines) == [1, 2, 3, 4, 6]


@pytest.mark.parametrize(
    ("nodes", "replicas"), [((1, 2, 3, 4), 6), ((1, 2, 3, 5), 6), ((1, 3), 3), ((1, 3, 5), 3), ((1, 2, 3), 3)]
)
def test_database_that_an_earlier_release_put_on_every_voter_grows_back(nodes, replicas: int) -> None:
    """Otherwise it would stay on four nodes after a machine is replaced, and two of them share a machine."""
    wanted = DesiredState(replication="raft", level="linearizable", replicas=len(nodes))
    catalogue = Catalogue(machines=on_machines("aabbcc"), on_all_voters=(":db1",))
    catalogue, _ = with_groups(catalogue, ":db1", wanted, [nodes])
    updated = with_replica_count_updated(catalogue, range(1, 7)) or catalogue
    assert updated.keyspaces[":db1"].replicas == replicas


def test_idle_groups_are_spread_evenly() -> None:
    groups = [group._replace(nodes=(1, 2)) for group in placed(16, nodes=4, replicas=2, commands=0)]
    counts = Counter(
        node for group in balanced(groups, dict.fromkeys(range(1, 5), 1.0)) for node in group.nodes
    )
    assert max(counts.values()) - min(counts.values()) <= 1


@pytest.mark.parametrize(("nodes", "replicas"), [(4, 3), (4, 1), (5, 3), (7, 3)])
def test_node_with_a_third_of_the_speed_gets_a_third_of_the_work(nodes: int, replicas: int) -> None:
    speeds = {node: 1.0 if node < nodes else 1 / 3 for node in range(1, nodes + 1)}
    groups = placed(12 * nodes, nodes, replicas)
    busy = utilization(balanced(groups, speeds), speeds)
    work = {node: busy[node] * speeds[node] for node in speeds}
    others = sum(work[node] for node in speeds if node < nodes) / (nodes - 1)
    assert 0.25 < work[nodes] / others < 0.42
    assert max(busy.values()) < 1.2 * min(busy.values())


@pytest.mark.slow
def test_load_noise_causes_no_moves_once_balanced() -> None:
    speeds = {1: 1.0, 2: 1.0, 3: 1.0, 4: 1 / 3}
    rng = random.Random(7)
    groups = balanced(placed(48, nodes=4, replicas=3), speeds)
    for _ in range(300):
        busy = {node: part * rng.uniform(0.9, 1.1) for node, part in utilization(groups, speeds).items()}
        seen = [group._replace(commands=group.commands * rng.uniform(0.9, 1.1)) for group in groups]
        assert plan(seen, busy, {}) == []


def test_rebalancing_preserves_zone_diversity() -> None:
    machines = {1: Machine({"zone": "a"}), 2: Machine({"zone": "a"}), 3: Machine({"zone": "b"})}
    groups = [GroupLoad(f"g{number}", (1, 3), (1, 2, 3), 10) for number in range(10)]
    steps = plan(groups, {1: 0.5, 2: 0.0, 3: 0.6}, machines)
    assert steps
    for step in steps:
        assert len({machines[node].labels["zone"] for node in step.nodes}) == 2


def test_pinned_group_is_not_moved() -> None:
    groups = [GroupLoad("here", (1, 2), (), 500), GroupLoad("there", (1, 2), (1, 2), 10)]
    assert {step.name for step in plan(groups, {1: 0.9, 2: 0.1, 3: 0.0}, {})} <= {"there"}


def test_idle_groups_are_not_moved_off_a_busy_node() -> None:
    rest = [GroupLoad(f"g{number}", (1, 2), (1, 2, 3, 4), 0) for number in range(2)]
    rest += [GroupLoad(f"h{number}", (3, 4), (1, 2, 3, 4), 0.1) for number in range(2)]
    assert (
        plan([GroupLoad("default", (1, 2, 3, 4), (), 900), *rest], {1: 0.9, 2: 0.3, 3: 0.3, 4: 0.3}, {}) == []
    )


def test_plan_limits_number_of_moves() -> None:
    groups = [group._replace(nodes=(1, 2, 3)) for group in placed(2000, nodes=9, replicas=3)]
    busy = {node: 0.6 if node < 4 else 0.0 for node in range(1, 10)}
    assert 0 < len(plan(groups, busy, {})) <= 32


def test_idle_overhead_does_not_make_new_node_look_slow() -> None:
    all_nodes = (1, 2, 3, 4)
    groups = [GroupLoad("default", all_nodes, (), 2.0)]
    groups += [GroupLoad(f"shard{at}", (1, 2, 3, 1, 2)[at % 3 :][:3], all_nodes, 100.0) for at in range(12)]
    steps = plan(groups, {1: 0.3, 2: 0.3, 3: 0.3, 4: 0.02}, {})
    assert sum(step.target == 4 for step in steps) >= 3


@pytest.mark.parametrize(
    ("zones", "present", "added"),
    [
        ("aabbcc", [1, 2, 3, 4], [6]),
        ("aabbcd", [1, 2, 3, 4], [5]),
        ("aabbcc", [1, 2, 3, 5], []),
        ("aaaabc", [1, 2, 3, 4], []),
    ],
)
def test_absent_nodes_are_candidates_only_for_a_minority_of_replicas_in_missing_locations(
    zones: str, present: list[int], added: list[int]
) -> None:
    machines = {node: Machine({"zone": zone}) for node, zone in enumerate(zones, 1)}
    assert with_absent_locations(present, list(machines), 3, machines) == present + added
    assert with_absent_locations(present, list(machines), 3, {}) == present
