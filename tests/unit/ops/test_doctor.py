"""`comity doctor` finds problems and suggests remedies."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from comity.ops.cluster_lookup import DEFAULT_NODES
from comity.ops.doctor import cluster, machine
from comity.ops.node_status import NodeStatus
from comity.ops.redis_connection import unreachable_message


@pytest.mark.slow
def test_port_in_use_low_file_limit_and_leftovers_are_found_before_start(tmp_path: Path) -> None:
    (tmp_path / "damaged-1").mkdir()
    config = tmp_path / "comity.toml"
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        config.write_text(f'data = "{tmp_path}"\npeer = "{address}"\nredis = "127.0.0.9:10999"\nadmin = ""')
        command = f"ulimit -n 500; {sys.executable} -m comity doctor --json --config {config}"
        done = subprocess.run(command, shell=True, capture_output=True, check=False)
    found = {each["subject"]: each["text"] for each in json.loads(done.stdout) if each["remedy"]}
    assert done.returncode == 1
    assert address in found["ports"]
    assert "open file limit is 500;" in found["limits"]
    assert "damaged-1" in found["leftovers"]
    assert sorted(each.name for each in tmp_path.iterdir()) == ["comity.toml", "damaged-1"]


def test_slow_disk_is_reported_after_few_samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "time", SimpleNamespace(monotonic=count(step=0.25).__next__))
    *_, speed = machine.check_disk(tmp_path / "not" / "yet")
    assert speed.level == "warning"
    assert "median 250.0 ms, max 250.0 ms (4 samples)" in speed.text


def test_clock_skew_is_reported_but_slow_reply_is_not() -> None:
    assert (
        "node 2 is 899 ms ahead of that of node 1"
        in cluster.check_clock_skew({1: (0, 1), 2: (900, 901)}).text
    )
    assert cluster.check_clock_skew({1: (0, 1), 2: (-5, 1800)}).level == "ok"


def test_version_mismatch_and_one_way_link_are_reported() -> None:
    addresses = {node: {"peer": f"host{node}:1", "admin": ""} for node in "12"}
    seen = [
        NodeStatus(1, "", {"version": "8.0.0", "addresses": addresses, "links": {"2": False}}),
        NodeStatus(2, "", {"version": "9.0.0", "addresses": addresses, "links": {"1": True}}),
    ]
    assert [each.level for each in cluster.check_versions(seen)] == ["warning"]
    problems = [each.text for each in cluster.check_links(seen) if each.level == "problem"]
    assert problems == ["node 1 cannot reach node 2 at host2:1"]


def test_node_with_an_empty_directory_is_advised_to_rebuild_and_not_to_open_ports() -> None:
    addresses = {node: {"peer": f"host{node}:1", "admin": ""} for node in "12"}
    healthy = {"addresses": addresses, "links": {"2": False}, "ready": True, "insecure": False}
    health = "node 1 refuses this node: node 2 is back with an empty data directory"
    emptied = {"addresses": addresses, "links": {"1": False}, "ready": False, "health": health}
    seen = [NodeStatus(1, "", healthy), NodeStatus(2, "", emptied)]
    findings = [*cluster.check_nodes(seen), *cluster.check_links(seen)]
    (remedy,) = [each.remedy for each in findings if each.level == "problem"]
    assert "comity rebuild 2" in remedy


def test_local_launcher_is_advised_only_for_its_own_addresses() -> None:
    assert "comity up" in unreachable_message(list(DEFAULT_NODES))
    assert "comity up" not in unreachable_message(["10.0.0.1:7001", "10.0.0.2:7001"])


@pytest.mark.parametrize(
    ("statuses", "levels"),
    [
        ([{"encrypted": False}, {"encrypted": False}], []),
        ([{"encrypted": True}, {"encrypted": False}], ["warning"]),
        ([{"encrypted": True}, {"encrypted": True}], ["ok"]),
        pytest.param([{"encrypted": True}, {}, None], ["ok"], id="earlier-release-and-unreachable"),
    ],
)
def test_unencrypted_node_is_reported_only_among_encrypted_ones(statuses, levels):
    seen = [NodeStatus(node, "", status) for node, status in enumerate(statuses, 1)]
    assert [each.level for each in cluster.check_encryption(seen)] == levels
