"""Human-readable replies are lines that redis-cli prints unchanged. JSON is available for programs."""

import json

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

COLUMNS_LEFT = 76
"""The width left of 80 columns after the index that redis-cli prints before each line."""


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.elect()
    cluster.call(1, ("KEYSPACE", "CREATE", "carts", "REPLICATION", "quorum", "REPLICAS", "2"), within_ms=3000)
    return cluster


@pytest.mark.parametrize("args", [("COMITY.STATUS", "text"), ("KEYSPACE", "EXPLAIN", "carts")])
def test_text_is_an_array_of_lines_in_resp2_and_a_verbatim_string_in_resp3(
    cluster: Cluster, args: tuple[str, ...]
) -> None:
    data = cluster.call(1, args)
    assert data.startswith(b"*")
    assert b"$" not in data
    (lines,) = parse_replies(data, encoding="utf-8")
    assert len(lines) >= 8
    assert max(map(len, lines)) <= COLUMNS_LEFT
    _, verbatim = parse_replies(cluster.call(1, ("HELLO", "3"), args), encoding="utf-8")
    assert verbatim.startswith(lines[0] + "\n")
    assert verbatim.count("\n") + 1 >= len(lines)


def test_status_and_explain_are_available_as_json(cluster: Cluster) -> None:
    (explained,) = parse_replies(cluster.call(1, ("KEYSPACE", "EXPLAIN", "carts", "JSON")), encoding="utf-8")
    assert json.loads(explained)["replicas"] == 2
    plain, explicit = parse_replies(
        cluster.call(1, ("COMITY.STATUS",), ("COMITY.STATUS", "JSON")), encoding="utf-8"
    )
    assert json.loads(plain)["node"] == json.loads(explicit)["node"] == 1


@pytest.mark.parametrize("args", [("COMITY.STATUS", "XML"), ("COMITY.STATUS", "TEXT", "TEXT")])
def test_status_rejects_an_unknown_output_format(cluster: Cluster, args: tuple[str, ...]) -> None:
    assert cluster.call(1, args) == b"-ERR syntax error: use COMITY.STATUS [TEXT|JSON]\r\n"


def test_status_shows_keyspaces_without_a_local_replica(cluster: Cluster) -> None:
    replica_nodes = json.loads(
        parse_replies(cluster.call(1, ("KEYSPACE", "INFO", "carts")), encoding="utf-8")[0]
    )["nodes"]
    without = next(node for node in (1, 2, 3) if node not in replica_nodes)
    (lines,) = parse_replies(cluster.call(without, ("COMITY.STATUS", "TEXT")), encoding="utf-8")
    assert any(line.startswith("carts") and "no replica" in line for line in lines)


def test_status_lists_the_addresses_of_every_member(cluster: Cluster) -> None:
    (found,) = parse_replies(cluster.call(2, ("COMITY.STATUS",)), encoding="utf-8")
    addresses = json.loads(found)["addresses"]
    assert [addresses[node]["peer"] for node in "123"] == ["host1:1", "host2:1", "host3:1"]
    assert "admin" in addresses["2"]
