"""The leader creates missing keyspaces from the configuration, and never alters existing ones."""

from typing import Any

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settling import run_until_settled

from comity.keyspaces.catalogue import GroupSpec, KeyspaceError
from comity.keyspaces.creation import KeyspaceSpec, check, describe_mismatch
from comity.node.runtime.config import ConfigError, HostConfig
from comity.protocols import load
from comity.replica import Member, View

CARTS = KeyspaceSpec(name="carts", replication="gossip", level="session", replicas=2)
CHAT = KeyspaceSpec(name="chat", replication="chain")
STOCK = KeyspaceSpec(name="stock", replication="quorum", options={"r": "1", "w": "3"})


def everywhere(*specs: KeyspaceSpec) -> dict[int, tuple[KeyspaceSpec, ...]]:
    return dict.fromkeys((1, 2, 3), specs)


def static_status(cluster: Cluster, node: int) -> dict[str, Any]:
    found: dict[str, Any] = cluster.hosts[node].status()["catalogue"]["settings"]
    return found


def run_until_active(cluster: Cluster, *names: str) -> None:
    cluster.run(50)
    run_until_settled(cluster, within_ms=5000)
    for node in cluster.hosts:
        assert {static_status(cluster, node)[name]["state"] for name in names} == {"active"}


def failures(cluster: Cluster) -> list[tuple[int, str]]:
    return [
        (node, f"{fields['keyspace']}: {fields['reason']}")
        for node, event, fields in cluster.notes
        if event == "keyspace of the settings failed"
    ]


@pytest.mark.slow
def test_leader_creates_missing_keyspaces_as_keyspace_create_would() -> None:
    cluster = Cluster(wanted=everywhere(CARTS, CHAT, STOCK))
    cluster.elect()
    run_until_active(cluster, "carts", "chat", "stock")
    by_command = Cluster()
    by_command.elect()
    for args in (
        "carts REPLICATION gossip CONSISTENCY session REPLICAS 2",
        "chat REPLICATION chain",
        "stock REPLICATION quorum OPTION r 1 OPTION w 3",
    ):
        reply = by_command.call(2, ("KEYSPACE", "CREATE", *args.split()), within_ms=2000)
        assert reply == b"+OK\r\n"

    def definitions(cluster: Cluster) -> list[tuple[object, ...]]:
        keyspaces = cluster.hosts[1].metadata_group.catalogue.keyspaces.values()
        return [
            (each.name, each.number, each.replication, each.level, each.options, each.nodes, each.state)
            for each in keyspaces
        ]

    assert definitions(cluster) == definitions(by_command)
    assert failures(cluster) == []
    assert cluster.call(3, ("SET", "carts:1", "x"), within_ms=500) == b"+OK\r\n"


@pytest.mark.slow
def test_creation_is_deterministic() -> None:
    def notes() -> list[tuple[int, str, dict[str, object]]]:
        cluster = Cluster(wanted=everywhere(CARTS, CHAT, STOCK))
        cluster.elect()
        run_until_active(cluster, "carts", "chat", "stock")
        return cluster.notes

    assert notes() == notes()


@pytest.mark.slow
def test_restarts_do_not_recreate_an_existing_keyspace() -> None:
    cluster = Cluster(wanted=everywhere(CARTS))
    cluster.elect()
    run_until_active(cluster, "carts")
    cluster.call(1, ("SET", "carts:1", "x"), within_ms=500)
    version = cluster.hosts[1].metadata_group.catalogue.version
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.run(1500)
        cluster.start(node)
        cluster.run(3000)
    assert cluster.hosts[1].metadata_group.catalogue.version == version
    assert cluster.call(2, ("GET", "carts:1"), within_ms=500) == b"$1\r\nx\r\n"
    assert failures(cluster) == []


@pytest.mark.slow
def test_only_keys_of_a_missing_keyspace_are_rejected() -> None:
    cluster = Cluster(wanted={3: (CARTS,)})
    assert cluster.elect() == 1
    cluster.run(1000)
    assert static_status(cluster, 3)["carts"]["state"] == "missing"
    rejection = (
        b"-TRYAGAIN keyspaces in this node's configuration are not created yet: carts; see comity status\r\n"
    )
    assert cluster.call(3, ("SET", "carts:1", "x")) == rejection
    assert "not created yet" in cluster.hosts[3].readiness.availability()["carts"].reason
    assert [host.readiness.takes_writes() for host in cluster.hosts.values()] == [True, True, False]
    assert cluster.call(3, ("MGET", "carts:1", "carts:2")) == rejection
    assert cluster.call(3, ("KEYS", "carts:*")) == rejection
    assert cluster.call(3, ("SET", "other:1", "x")) == b"+OK\r\n"
    reported = cluster.call(2, ("KEYSPACE", "CREATE", "carts", "REPLICATION", "gossip"), within_ms=2000)
    assert reported == b"+OK\r\n"
    assert cluster.call(3, ("SET", "carts:1", "x"), within_ms=500) == b"+OK\r\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        (KeyspaceSpec(name="carts", replication="chain"), "it is gossip, not chain;"),
        (KeyspaceSpec(name="carts", replication="gossip", level="causal"), "it is session, not causal;"),
        (KeyspaceSpec(name="carts", replication="gossip", replicas=3), "it has 2 replicas, not 3;"),
        (
            KeyspaceSpec(name="carts", replication="gossip", level="eventual", replicas=1),
            "it is session, not eventual and has 2 replicas, not 1;",
        ),
    ],
)
def test_mismatch_is_reported_on_every_node_and_changes_nothing(spec: KeyspaceSpec, reason: str) -> None:
    cluster = Cluster(wanted=everywhere(CARTS))
    cluster.elect()
    run_until_active(cluster, "carts")
    before = cluster.hosts[1].metadata_group.catalogue
    cluster.wanted = everywhere(spec)
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
        cluster.run(2000)
    after = cluster.hosts[1].metadata_group.catalogue
    assert (after.version, after.keyspaces["carts"]) == (before.version, before.keyspaces["carts"])
    for node in (1, 2, 3):
        assert static_status(cluster, node)["carts"]["error"].startswith(reason)
        assert static_status(cluster, node)["carts"]["state"] == "active"
    reported = failures(cluster)
    assert sorted(node for node, _ in reported) == [1, 2, 3]
    assert all(text.startswith(f"carts: {reason}") and "nothing was changed" in text for _, text in reported)
    assert cluster.call(2, ("SET", "carts:1", "x"), within_ms=500) == b"+OK\r\n"


def test_unspecified_fields_are_no_mismatch() -> None:
    found = GroupSpec(
        name="q",
        number=1,
        replication="quorum",
        level="linearizable",
        nodes=(1, 2, 3),
        replicas=3,
        initial_nodes=(1, 2, 3),
        view=View(1, (1, 2)),
    )
    protocols = load()
    assert describe_mismatch(protocols, found, KeyspaceSpec(name="q", replication="quorum")) == ""
    other = KeyspaceSpec(name="q", replication="quorum", options={"max_siblings": "3"})
    assert describe_mismatch(protocols, found, other) == "has max_siblings=16, not 3"
    same = KeyspaceSpec(name="q", replication="quorum", options={"max_siblings": "16"})
    assert describe_mismatch(protocols, found, same) == ""


@pytest.mark.slow
def test_too_few_members_is_reported_once_and_blocks_no_other_keyspace() -> None:
    spec = KeyspaceSpec(name="carts", replication="gossip", replicas=4)
    cluster = Cluster(wanted=everywhere(spec, CHAT))
    leader = cluster.elect()
    run_until_active(cluster, "chat")
    cluster.run(5000)
    assert failures(cluster) == [
        (
            leader,
            "carts: cannot place 4 replicas in a cluster of 3 members; choose 1 to 3, or add members first",
        )
    ]
    assert static_status(cluster, leader)["carts"]["state"] == "missing"
    assert static_status(cluster, leader)["carts"]["error"]
    assert cluster.call(leader, ("SET", "plain", "x")) == b"+OK\r\n"


@pytest.mark.slow
def test_dropped_keyspace_is_recreated_only_after_a_restart() -> None:
    cluster = Cluster(wanted=everywhere(CARTS))
    leader = cluster.elect()
    run_until_active(cluster, "carts")
    assert cluster.call(2, ("KEYSPACE", "DROP", "carts", "DELETE"), within_ms=2000) == b"+OK\r\n"
    cluster.run(3000)
    assert static_status(cluster, leader)["carts"]["state"] == "missing"
    restart_all(cluster)
    run_until_active(cluster, "carts")


def restart_all(cluster: Cluster) -> None:
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
        cluster.run(2000)


@pytest.mark.slow
def test_static_keyspace_migrates_existing_keys() -> None:
    cluster = Cluster()
    cluster.elect()
    assert cluster.call(2, ("SET", "carts:1", "in default")) == b"+OK\r\n"
    cluster.wanted = everywhere(CARTS)
    restart_all(cluster)
    leader = cluster.elect()
    run_until_active(cluster, "carts")
    for node in (1, 2, 3):
        assert cluster.call(node, ("GET", "carts:1"), within_ms=500) == b"$10\r\nin default\r\n"
    assert cluster.hosts[leader].router.tables[0].route_key(b"carts:1").protocol.name == CARTS.replication


@pytest.mark.slow
def test_new_leader_continues_the_creation() -> None:
    cluster = Cluster(wanted=everywhere(CARTS, CHAT, STOCK))
    leader = cluster.elect()
    cluster.kill(leader)
    cluster.run(3000)
    cluster.start(leader)
    run_until_active(cluster, "carts", "chat", "stock")
    assert list(cluster.hosts[2].metadata_group.catalogue.keyspaces) == ["carts", "chat", "stock"]


@pytest.mark.parametrize(
    ("spec", "error"),
    [
        (KeyspaceSpec(name="default", replication="chain"), "'default' always exists"),
        (KeyspaceSpec(name="a:b"), "without ':'"),
        (KeyspaceSpec(name=""), "1 to 64 printable"),
        (
            KeyspaceSpec(name="a", replication="nothing"),
            "unknown replication mode 'nothing'; choose one of: byzantine, chain",
        ),
        (KeyspaceSpec(name="a", level="strong"), "unknown consistency level 'strong'"),
        (KeyspaceSpec(name="a", replication="gossip", level="linearizable"), "gossip is not linearizable: "),
        (KeyspaceSpec(name="a", replication="quorum", options={"n": "x"}), "invalid quorum options: "),
        (
            KeyspaceSpec(name="a", replication="quorum", options={"q": "2"}),
            "quorum has no option 'q'; valid options: ",
        ),
        (KeyspaceSpec(name="a", replicas=-1), "must be 1 or more, not -1"),
    ],
)
def test_invalid_spec_is_rejected_with_the_reason(spec: KeyspaceSpec, error: str) -> None:
    with pytest.raises(KeyspaceError) as raised:
        check(load(), spec)
    assert error in str(raised.value)


def test_spec_check_does_not_depend_on_the_member_count() -> None:
    check(load(), KeyspaceSpec(name="a", replication="quorum", options={"r": "4", "w": "4"}))


def test_keyspace_configured_twice_is_rejected() -> None:
    from comity.node.runtime.config import KeyspaceConfig

    with pytest.raises(ConfigError, match="duplicate keyspace name"):
        HostConfig(
            node=1,
            members=(Member(1, "a:1"),),
            keyspaces=(KeyspaceConfig(name="default"), KeyspaceConfig(name="carts")),
            wanted=(CARTS,),
        )


@pytest.mark.slow
@pytest.mark.ci_cases("0", "12", "24", "36", "48")
@pytest.mark.parametrize("after_ms", range(0, 60, 4))
def test_each_keyspace_is_created_once_whenever_the_leader_crashes(after_ms: int) -> None:
    cluster = Cluster(wanted=everywhere(CARTS, CHAT, STOCK))
    cluster.run(after_ms)
    cluster.kill(1)
    cluster.run(2500)
    cluster.start(1)
    run_until_active(cluster, "carts", "chat", "stock")
    cluster.run(1500)
    found = [cluster.hosts[node].metadata_group.catalogue for node in (1, 2, 3)]
    assert found[0] == found[1] == found[2]
    assert list(found[0].keyspaces) == ["carts", "chat", "stock"]
    assert found[0].numbers == 3
    assert all(each.state == "active" for each in found[0].keyspaces.values())
    for host in cluster.hosts.values():
        host.check()
