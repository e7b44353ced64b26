"""A keyspace of every protocol on three real nodes, through stock redis-py and the command line."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from tests.shared_clusters import STABLE_LEADER
from tests.support.cli_output import run_in_process
from tests.support.real_nodes import Nodes, running_cluster
from tests.support.waiting import until

from comity.keyspaces import explain
from comity.keyspaces import options as choices
from comity.protocols import load

pytestmark = pytest.mark.stable_leader

KINDS: dict[str, tuple[str, dict[str, str]]] = {
    "raft": ("raft", STABLE_LEADER),
    "paxos": ("paxos", {}),
    "sync": ("primary-backup", {"mode": "sync"}),
    "async": ("primary-backup", {"mode": "async", "loss_entries": "100"}),
    "chain": ("chain", {}),
    "quorum": ("quorum", {}),
    "gossip": ("gossip", {}),
}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with running_cluster(tmp_path_factory.mktemp("keyspaces"), 3) as cluster:
        for name, (replication, options) in KINDS.items():
            words = [word for option in options.items() for word in ("OPTION", *option)]
            assert cluster.change("KEYSPACE", "CREATE", name, "REPLICATION", replication, *words) == b"OK"
        yield cluster


def connect(nodes: Nodes, position: int) -> Any:
    return redis.Redis(port=nodes.all[position].port, decode_responses=True)


def comity(*words: str) -> tuple[int, str, str]:
    done = run_in_process(*words)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize("name", KINDS)
def test_write_on_one_node_is_readable_on_every_node(nodes: Nodes, name: str) -> None:
    assert until("a set", lambda: connect(nodes, 1).set(f"{name}:greeting", "hello"))
    for position in range(3):
        client = connect(nodes, position)
        until("the value", lambda client=client: client.get(f"{name}:greeting") == "hello")  # type: ignore[misc]


@pytest.mark.parametrize("name", KINDS)
def test_explain_matches_protocol_declaration_on_every_node(nodes: Nodes, name: str) -> None:
    replication, words = KINDS[name]
    protocol = load()[replication]
    options = choices.checked_options(protocol, words)
    level = choices.chosen_level(protocol, options, 3, None)
    expected = explain.explain(name, protocol, options, level, 3, 3) | {"ineffective_settings": []}
    for position in range(3):
        client = connect(nodes, position)
        assert json.loads(client.execute_command("KEYSPACE", "EXPLAIN", name, "JSON")) == expected
        assert client.execute_command("KEYSPACE", "EXPLAIN", name) == explain.as_text(expected)


def test_explain_supports_default_keyspace(nodes: Nodes) -> None:
    found = json.loads(connect(nodes, 0).execute_command("KEYSPACE", "EXPLAIN", "default", "json"))
    assert (found["replication"], found["level"], found["replicas"]) == ("raft", "linearizable", 3)


def test_explain_of_unknown_keyspace_lists_existing_ones(nodes: Nodes) -> None:
    with pytest.raises(
        redis.ResponseError, match="there is no keyspace 'nowhere'; existing keyspaces: default"
    ):
        connect(nodes, 0).execute_command("KEYSPACE", "EXPLAIN", "nowhere")


def test_create_rejects_unsupported_guarantee_with_reason(nodes: Nodes) -> None:
    client = connect(nodes, 0)
    with pytest.raises(redis.ResponseError, match=r"gossip is not linearizable: .*CAP.*raft"):
        client.execute_command(
            "KEYSPACE", "CREATE", "x", "REPLICATION", "gossip", "CONSISTENCY", "linearizable"
        )
    with pytest.raises(redis.ResponseError, match=r"quorum is not session: R\+W = 2 <= N = 3"):
        client.execute_command(
            *("KEYSPACE", "CREATE", "x", "REPLICATION", "quorum", "CONSISTENCY", "session"),
            *("OPTION", "r", "1", "OPTION", "w", "1"),
        )
    with pytest.raises(redis.ResponseError, match=r"REPLICAS must be at least 1"):
        client.execute_command("KEYSPACE", "CREATE", "x", "REPLICATION", "quorum", "REPLICAS", "0")


@pytest.mark.parametrize("name", KINDS)
def test_keys_and_scan_match_keyspace_prefix(nodes: Nodes, name: str) -> None:
    client = connect(nodes, 2)
    wanted = {f"{name}:listed:{number}" for number in range(25)}
    for key in wanted:
        assert client.set(key, "x")
    for position in range(3):
        client = connect(nodes, position)
        until(
            "all keys",
            lambda client=client: set(client.keys(f"{name}:listed:*")) == wanted,  # type: ignore[misc]
        )
        assert sorted(client.scan_iter(f"{name}:listed:*", count=4)) == sorted(wanted)
        assert set(client.keys("*")) >= wanted
        until(
            "the node's own replica counts all keys",
            lambda client=client: (  # type: ignore[misc]
                (json.loads(client.execute_command("KEYSPACE", "INFO", name))["keys"] or 0) >= len(wanted)
            ),
        )


def test_cli_creates_explains_alters_and_drops_keyspace(nodes: Nodes) -> None:
    node = ("--url", f"redis://127.0.0.1:{nodes.all[1].port}")
    code, out, err = comity(
        "keyspace", "create", "carts", "--replication", "chain", "--replicas", "2", "--wait", *node
    )
    assert (code, err) == (0, "")
    assert out.startswith("created: carts")
    code, out, _ = comity("keyspace", "list", "--json", *node)
    assert code == 0
    assert {
        "name": "carts",
        "replication": "chain",
        "level": "linearizable",
        "shards": 1,
        "state": "active",
    } in json.loads(out)
    code, out, _ = comity("explain", "carts", *node)
    assert code == 0
    assert out.startswith("keyspace carts: chain, linearizable, 2 replicas")
    summary = out.partition("\n\n")[0]
    assert comity("explain", "carts", "--details", *node)[1].startswith(f"{summary}\n\ndetails\n")
    assert comity("keyspace", "alter", "carts", "--consistency", "session", *node)[0] == 0
    code, out, _ = comity("explain", "carts", "--json", *node)
    assert json.loads(out)["level"] == "session"
    code, out, _ = comity("keyspace", "info", "carts", *node)
    assert json.loads(out)["replication"] == "chain"

    def counts_one_key() -> bool:
        (keyspace,) = json.loads(comity("shards", "carts", "--json", *node)[1])
        return [shard["keys"] for shard in keyspace["shards"] if shard["keys"] != 0] == [1]

    connect(nodes, 0).set("carts:17", "x")
    until("the replica that the tools ask counts the key", counts_one_key)
    code, _, err = comity("keyspace", "drop", "carts", *node)
    assert (code, err) == (
        2,
        "comity keyspace: 'carts' has 1 key; pass --delete to delete them, "
        "or --keep to move them to 'default'\n",
    )
    assert comity("keyspace", "alter", "carts", "--shards", "2", "--wait", *node)[0] == 0
    code, out, _ = comity("shards", "carts", "--json", *node)
    (known,) = json.loads(out)
    assert (code, known["partition"], known["state"]) == (0, "hash", "active")
    assert [shard["start"] for shard in known["shards"]] == [0, 8192]
    until("the new shards count the key", counts_one_key)
    assert comity("keyspace", "drop", "carts", "--delete", "--wait", *node)[0] == 0
    code, _, err = comity("explain", "carts", *node)
    assert code == 2
    assert err.startswith("comity explain: there is no keyspace 'carts'")
