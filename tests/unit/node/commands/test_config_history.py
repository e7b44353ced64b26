"""Configuration history, CONFIG UNDO, and per-node overrides."""

import json
from typing import Any

import pytest
from tests.support.acl_cluster import AclCluster
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.keyspaces.catalogue import encode
from comity.keyspaces.config_history import MAX_HISTORY_BYTES, MAX_REVISIONS
from comity.node.runtime.dynamic_config import SETTINGS, Setting, accept_any

OK = b"+OK\r\n"


@pytest.fixture
def cluster() -> Cluster:
    return settled_cluster(Cluster(3))


def config(cluster: Cluster, args: str) -> bytes:
    return cluster.call(1, ("CONFIG", *args.split()), within_ms=500)


def history(cluster: Cluster, node: int = 1) -> Any:
    return json.loads(cluster.call(node, ("CONFIG", "HISTORY")).split(b"\r\n")[1])


def timeouts(cluster: Cluster) -> list[int]:
    cluster.run(300)
    return [int(cluster.call(node, ("CONFIG", "GET", "timeout")).split()[-1]) for node in (1, 2, 3)]


def test_history_records_user_time_and_values_and_survives_a_crash() -> None:
    cluster = AclCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "app", "+config|set")
    connection, at_ms = cluster.login(2), cluster.wall_ms
    assert cluster.ask(2, connection, "CONFIG", "SET", "maxmemory", "1kb", "timeout", 0) == OK
    for args in ("CONFIG UNDO 1", "CONFIG SETON 1 timeout 1", "CONFIG HISTORY", "COMITY.FINALIZE"):
        assert cluster.denies(*args.split())
    cluster.kill(3)
    cluster.start(3)
    cluster.run(2000)
    change = {"number": 1, "at_ms": at_ms, "user": "app", "address": "test", "node": 0, "undoes": 0}
    assert history(cluster, 3) == [change | {"before": {"maxmemory": None}, "after": {"maxmemory": "1024"}}]


def test_override_applies_to_one_node_until_it_is_reset(cluster: Cluster) -> None:
    for args, expected in (
        ("SETON 2 timeout 0", [0, 0, 0]),
        ("SET timeout 60", [60, 0, 60]),
        ("RESET 2 timeout", [60, 60, 60]),
        ("UNDO 3", [60, 0, 60]),
        ("RESET 0 timeout", [0, 0, 0]),
    ):
        assert config(cluster, args) == OK
        assert timeouts(cluster) == expected


def test_undo_reverts_one_change_and_never_a_later_one(cluster: Cluster) -> None:
    for args in ("SET timeout 10 maxmemory 1gb", "SET timeout 20", "SET slowlog-max-len 5"):
        assert config(cluster, args) == OK
    assert b"timeout was changed again after change 1" in config(cluster, "UNDO 1")
    assert config(cluster, "UNDO 2") == config(cluster, "UNDO 1") == OK
    assert b"already have the values from before change 1" in config(cluster, "UNDO 1")
    assert cluster.hosts[1].context.settings.overrides == {"slowlog-max-len": "5"}
    assert [each["undoes"] for each in history(cluster)] == [0, 0, 0, 2, 1]


def test_concurrent_changes_are_recorded_in_order(cluster: Cluster) -> None:
    leader = cluster.elect()
    other = leader % 3 + 1
    cluster.cut.add((leader, other))
    assert cluster.call(leader, ("CONFIG", "SET", "timeout", 10)) == OK
    cluster.cut.clear()
    assert not cluster.hosts[other].metadata_group.catalogue.revisions
    assert cluster.call(other, ("CONFIG", "SET", "timeout", 20), within_ms=2000) == OK
    assert [each["before"] for each in history(cluster, other)] == [{"timeout": None}, {"timeout": "10"}]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("args", "reason"),
    [
        ("SETON 4 timeout 1", b"there is no node 4; the members are 1, 2, 3"),
        ("SETON one timeout 1", b"not an integer"),
        ("SETON 1 timeout 1 maxmemory 1", b"has no per-node override"),
        ("SETON 1 timeout soon", b"couldn't be parsed"),
        ("SETON 1 timeout 1 timeout", b"wrong number"),
        ("RESET 0 nothing", b"Unknown option"),
        ("RESET 0 maxclients", b"immutable"),
        ("UNDO 1", b"there is no change 1"),
    ],
)
def test_invalid_config_command_changes_nothing(cluster: Cluster, args: str, reason: bytes) -> None:
    before = cluster.hosts[1].metadata_group.catalogue
    assert reason in config(cluster, args)
    assert cluster.hosts[1].metadata_group.catalogue == before


@pytest.mark.slow
def test_the_history_is_bounded_in_changes_and_in_bytes() -> None:
    cluster = settled_cluster(Cluster(1))
    for seconds in range(1, MAX_REVISIONS + 3):
        config(cluster, f"SET timeout {seconds}")
    assert b"the history has changes 3 to 102" in config(cluster, "UNDO 2")
    for count in range(50):
        config(cluster, f"SET comity-audit-commands {count:0250}")
    assert len(encode(cluster.hosts[1].metadata_group.catalogue.revisions)) <= MAX_HISTORY_BYTES
    assert config(cluster, "UNDO 152") == OK


def test_unrecorded_setting_stays_out_of_the_history(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SETTINGS, "kept", Setting("", accept_any, "", since=3, recorded=False))
    for args in ("SET kept a", "SET kept b timeout 5", "UNDO 1"):
        assert config(cluster, args) == OK
    assert [each["after"] for each in history(cluster)] == [{"timeout": "5"}, {"timeout": None}]
    assert cluster.hosts[1].context.settings.overrides == {"kept": "b"}
    assert b"has no per-node override" in config(cluster, "SETON 1 kept c")
