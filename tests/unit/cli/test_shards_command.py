"""The output of `comity shards`, and the prompt of `comity keyspace drop`."""

import json
from typing import Any

import pytest

from comity.cli.main import main
from comity.ops import keyspace_status
from comity.ops.keyspace_status import KeyspaceStatus, format_progress

NODES = {2: "b:2", 1: "a:1", 3: "c:3"}
MOVE = {"stage": "copying", "to": "paxos", "shards": 3, "brought": 12_000, "trouble": " ", "reason": "asked"}


def shard(number: int, start: object, keys: int | None) -> dict[str, Any]:
    return {
        "name": f"carts:{number}",
        "number": number,
        "start": start,
        "nodes": [1, 3],
        "leader": 3 if keys is not None else 0,
        "keys": keys,
        "keys_exact": keys is not None,
    }


def carts(*keys: int | None, state: str = "active", **more: Any) -> KeyspaceStatus:
    shards = [shard(number, number * 8192, count) for number, count in enumerate(keys)]
    info = {"name": "carts", "number": 0, "partition": "hash", "shards": shards, **more}
    return KeyspaceStatus("carts", "raft", "linearizable", state, info)


def run(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    statuses: dict[str, KeyspaceStatus],
    *words: str,
) -> tuple[object, str, str]:
    monkeypatch.setattr(keyspace_status, "addresses", lambda url: NODES)
    monkeypatch.setattr(keyspace_status, "query_keyspaces", lambda address, name="": [statuses[address]])
    with pytest.raises(SystemExit) as ended:
        main(words)
    return ended.value.code, *capsys.readouterr()


def test_shard_details_are_merged_from_replicas(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = {"b:2": carts(4, None), "a:1": carts(None, 5), "c:3": carts(None, 5)}
    code, out, err = run(capsys, monkeypatch, statuses, "shards")
    assert (code, err) == (0, "")
    headings, first, second = out.splitlines()
    assert headings.split() == ["keyspace", "shard", "starts", "at", "nodes", "leader", "keys", "state"]
    assert first.split() == ["carts", "carts:0", "slot", "0", "1,3", "3", "4", "active"]
    assert second.split() == ["carts", "carts:1", "slot", "8192", "1,3", "3", "5", "active"]
    _, out, _ = run(capsys, monkeypatch, statuses, "shards", "--json")
    assert [found["keys"] for found in json.loads(out)[0]["shards"]] == [4, 5]


def test_migration_is_shown_with_stage_and_reason(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = {"b:2": carts(4, 5, state="moving", move=MOVE)}
    _, out, _ = run(capsys, monkeypatch, statuses, "shards")
    assert out.splitlines()[-1] == "carts: copying to paxos in 3 shards, 12,000 keys copied (asked)"
    assert format_progress({**MOVE, "to": "nothing", "brought": 0, "shards": 0, "reason": ""}) == "copying"


def test_migrating_shard_is_shown_with_destination(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    known = carts(4, 5)
    known.info["shards"][1]["to"] = [6]
    _, out, _ = run(capsys, monkeypatch, {"b:2": known}, "shards")
    assert out.splitlines()[-1] == "carts:1: migrating to node 6"


def test_placement_decisions_are_shown_with_time_and_reason(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    decisions = [
        {
            "at_ms": 1_700_000_060_000,
            "reason": "carts:1: moved the leader from node 3 to the less loaded node 1",
        },
        {
            "at_ms": 1_700_000_000_000,
            "reason": "carts: moved a replica from node 3 to the less loaded node 2",
        },
    ]
    statuses = {"b:2": carts(4, 5, decisions=decisions)}
    _, out, _ = run(capsys, monkeypatch, statuses, "shards")
    assert out.splitlines()[-2:] == [
        "2023-11-14 22:13:20  carts: moved a replica from node 3 to the less loaded node 2",
        "2023-11-14 22:14:20  carts:1: moved the leader from node 3 to the less loaded node 1",
    ]
    _, out, _ = run(capsys, monkeypatch, statuses, "shards", "--json")
    assert json.loads(out)[0]["decisions"] == decisions


def test_dropping_nonempty_keyspace_requires_flag(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    code, out, err = run(capsys, monkeypatch, {"b:2": carts(4000, 5)}, "keyspace", "drop", "carts")
    assert (code, out) == (2, "")
    assert err == (
        "comity keyspace: 'carts' has 4,005 keys; pass --delete to delete them, "
        "or --keep to move them to 'default'\n"
    )
