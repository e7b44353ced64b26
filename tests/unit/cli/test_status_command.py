"""The output of `comity status`, which must fit 80 columns in every node state."""

import json
from typing import Any

import pytest

from comity.cli import member, status
from comity.cli.main import main
from comity.node.status.survey import Report
from comity.ops.node_status import NodeStatus

ADDRESSES = {str(node): {"redis": f"192.168.100.{node}:16379", "peer": "", "admin": ""} for node in (1, 2, 3)}


def node(number: int, role: str, applied: int, health: str = "ready", **more: Any) -> NodeStatus:
    group = {
        "protocol": "raft",
        "role": role,
        "term": 12,
        "leader": 1,
        "commit": 1_234_567,
        "applied": applied,
    }
    fields = {
        "node": number,
        "ready": health == "ready",
        "health": health,
        "connections": 10_000,
        "addresses": ADDRESSES,
        "groups": {"default": group},
        "elsewhere": {"carts": {"protocol": "chain", "nodes": [2, 3]}} if number == 1 else {},
        "catalogue": {"settings": {}},
        **more,
    }
    return NodeStatus(number, ADDRESSES[str(number)]["redis"], fields)


def run(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, seen: list[NodeStatus], *words: str
) -> tuple[object, str, str]:
    monkeypatch.setattr(status, "query_members", lambda url: seen)
    reports = [Report(each.node, each.reply, error="denied") for each in seen]
    monkeypatch.setattr(status, "query_reports", lambda _: reports)
    monkeypatch.setattr(status, "_is_terminal", lambda: True)
    with pytest.raises(SystemExit) as ended:
        main(["status", *words])
    return ended.value.code, *capsys.readouterr()


def test_status_names_the_keyspaces_that_a_node_cannot_serve(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    availability = {"carts": {}, "default": {"writes": False, "reason": "the leader is unreachable"}}
    seen = [node(1, "follower", 1, availability=availability), node(2, "follower", 1)]
    fault = "node 1: cannot write default: the leader is unreachable; can read and write carts"
    assert fault in " ".join(run(capsys, monkeypatch, seen)[1].split())


def test_every_node_has_a_row_and_unreachable_node_exits_1(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = [
        node(1, "leader", 1_234_567),
        node(2, "pre-candidate", 1_000_000, "keyspace default has no leader that this node knows of"),
        NodeStatus(3, ADDRESSES["3"]["redis"], None),
    ]
    code, out, err = run(capsys, monkeypatch, seen)
    assert (code, err) == (1, "")
    verdict, table = out.split("\n\n")
    _, _, leads, waits, away, _, others = table.splitlines()
    assert leads.split() == ["1", "192.168.100.1:16379", "leader", "12", "1234567", "0", "10000"]
    assert waits.split() == ["2", "192.168.100.2:16379", "pre-candidate", "12", "1000000", "234567", "10000"]
    assert away.split() == ["3", "192.168.100.3:16379", "unreachable", "-", "-", "-", "-"]
    assert verdict.startswith("degraded: 1 of 3 nodes ready, 2 problems\n")
    assert "node 2: not ready: keyspace default has no leader" in verdict
    assert others == "other keyspaces: carts"
    assert max(map(len, out.splitlines())) <= 80
    assert "\x1b" not in out


def test_keyspace_option_reports_missing_replica_and_unknown_name(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    code, out, _ = run(capsys, monkeypatch, [node(1, "leader", 5)], "--keyspace", "carts")
    assert code == 0
    assert "no replica" in out
    code, out, err = run(capsys, monkeypatch, [node(1, "leader", 5)], "--keyspace", "cart")
    assert (code, out) == (2, "")
    assert err == "comity status: unknown keyspace 'cart'; available keyspaces: carts, default\n"


@pytest.mark.parametrize(
    ("keyspace", "title", "footer"),
    [
        ("default", "keyspace default", ["other keyspaces: carts, orders"]),
        ("orders", "keyspace orders", ["other keyspaces: default, carts"]),
        (
            "carts",
            "keyspace carts, shard carts:5",
            ["other shards: carts:6, carts:10", "other keyspaces: default, orders"],
        ),
        (
            "carts:6",
            "keyspace carts, shard carts:6",
            ["other shards: carts:5, carts:10", "other keyspaces: default, orders"],
        ),
    ],
)
def test_shards_are_not_listed_as_keyspaces(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    keyspace: str,
    title: str,
    footer: list[str],
) -> None:
    shards = {name: {"protocol": "raft"} for name in ("orders:2", "carts:10", "carts:5", "carts:6")}
    seen = [node(1, "leader", 5, elsewhere=shards)]
    lines = run(capsys, monkeypatch, seen, "--keyspace", keyspace)[1].split("\n\n")[1].splitlines()
    assert (lines[0], lines[4:]) == (f"{title}, raft", footer)
    error = run(capsys, monkeypatch, seen, "--keyspace", "cart")[2]
    assert error.endswith("available keyspaces: carts, default, orders\n")


def test_json_output_is_keyed_by_address(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = [node(1, "leader", 5), NodeStatus(2, "b:2", None), NodeStatus(3, "", None)]
    code, out, _ = run(capsys, monkeypatch, seen, "--json")
    found = json.loads(out)
    assert code == 1
    assert found["192.168.100.1:16379"]["ready"]
    assert (found["b:2"], found["node 3"]) == (None, None)


def test_wildcard_admin_address_uses_redis_host() -> None:
    addresses = {"1": {"redis": "10.0.0.1:6379", "peer": "", "admin": "0.0.0.0:6579"}}
    assert NodeStatus(1, "10.0.0.1:6379", {"addresses": addresses}).admin == "10.0.0.1:6579"
    addresses["1"]["admin"] = ""
    assert not NodeStatus(1, "10.0.0.1:6379", {"addresses": addresses}).admin


def test_error_of_a_configured_keyspace_is_shown_if_only_one_node_knows_it(capsys, monkeypatch):
    seen = [
        node(number, "follower", 1, catalogue={"settings": {"carts": {"error": error}}})
        for number, error in [(1, "too few nodes"), (2, "")]
    ]
    assert "configured keyspace 'carts': too few nodes" in run(capsys, monkeypatch, seen)[1]


def test_member_command_asks_the_leader_of_the_highest_term(monkeypatch):
    seen = [node(each, "leader", 1, groups={"default": {"leader": each, "term": each}}) for each in (1, 2)]
    monkeypatch.setattr(member, "query_members", lambda url: seen)
    assert member._leader("", "default").node == 2
