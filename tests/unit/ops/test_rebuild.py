"""When `comity rebuild` may remove a node, and what happens to the node's files."""

from pathlib import Path

import pytest

from comity.ops.keyspace_status import KeyspaceStatus
from comity.ops.node_status import NodeStatus
from comity.ops.rebuild.cluster_state import ClusterState
from comity.server.disk.datadir import DataDirectory
from comity.server.errors import DataDirectoryError
from comity.server.replacement import Replacement


@pytest.mark.parametrize(
    ("replication", "options", "nodes", "refused"),
    [
        ("raft", {}, [1, 2, 3], False),
        ("raft", {}, [1, 3], True),
        ("raft", {}, [5], False),
        ("paxos", {}, [1, 3, 5], True),
        ("chain", {}, [1, 3, 5], False),
        ("chain", {}, [3, 5], True),
        ("gossip", {}, [3], True),
        ("quorum", {}, [1, 2, 3], False),
        ("quorum", {"n": 2, "r": 1, "w": 2, "sloppy": True}, [1, 2, 3], False),
        ("quorum", {"n": 2, "r": 1, "w": 2, "sloppy": True}, [1, 2, 3, 4, 5], True),
        ("quorum", {"n": 2, "r": 2, "w": 1}, [1, 2, 3], True),
        ("quorum", {"n": 1}, [1, 2, 3], True),
    ],
)
def test_removal_is_blocked_unless_enough_reachable_replicas_remain(
    replication: str, options: dict[str, int], nodes: list[int], refused: bool
) -> None:
    groups = {
        "default": {"protocol": "raft", "leader": 1, "members": {"voters": [1, 2, 3, 4, 5]}},
        "orders:7": {"protocol": replication, "nodes": nodes},
    }
    seen = {
        node: NodeStatus(node, "", {"groups": groups, "links": {"1": node != 5}}) for node in (1, 2, 4, 5)
    }
    standing = ClusterState(
        seen[1], seen, [KeyspaceStatus("orders", replication, "", "active", {"options": options})]
    )
    assert bool(list(standing.removal_blockers([3]))) == refused


@pytest.mark.parametrize(
    ("reports", "refused"),
    [({}, False), ({2: {"leader": 0}}, True), ({1: {"catching_up": {"2": "a snapshot"}}}, True)],
    ids=["healthy", "cut off", "far behind"],
)
def test_linked_node_counts_only_if_it_follows(reports, refused) -> None:
    group = {"protocol": "raft", "leader": 1, "members": {"voters": [1, 2, 3]}}
    seen = {
        node: NodeStatus(
            node, "", {"groups": {"default": group | reports.get(node, {})}, "links": {"1": True}}
        )
        for node in (1, 2, 3)
    }
    assert bool(list(ClusterState(seen[1], seen, []).removal_blockers([3]))) == refused


def test_members_of_a_replica_that_has_moved_away_are_ignored() -> None:
    """The shard has moved from node 1, which has therefore not seen node 1003 replace node 3."""
    groups = {
        "default": {"protocol": "raft", "leader": 1, "members": {"voters": [1, 2, 5, 1003]}},
        "orders:7": {"protocol": "raft", "members": {"voters": [2, 3, 5]}},
    }
    status = {
        "groups": groups,
        "elsewhere": {"orders:7": {"protocol": "raft", "nodes": [2, 5, 1003]}},
        "addresses": {key: {} for key in ("1", "2", "5", "1003")},
        "links": {},
    }
    seen = {node: NodeStatus(node, "", status) for node in (1, 2, 5, 1003)}
    assert ClusterState(seen[1], seen, []).unfinished_keyspaces() == []
    del seen[1003]
    assert list(ClusterState(seen[1], seen, []).removal_blockers([3, 5]))


def test_damaged_files_are_moved_aside_once_despite_crash(tmp_path: Path) -> None:
    DataDirectory(str(tmp_path), "comity", 3).close()
    for name in ("wal/old", "state/old", "notes"):
        (tmp_path / name).touch()
    Replacement(place=3, node=1003, replaces=3, members="").write(tmp_path)
    (tmp_path / "damaged-3").mkdir()
    (tmp_path / "wal").rename(tmp_path / "damaged-3/wal")  # The crash came after the WAL was moved.
    with pytest.raises(DataDirectoryError, match="is being rebuilt"):
        DataDirectory(str(tmp_path), "comity", 3)
    DataDirectory(str(tmp_path), "comity", 1003).close()
    (tmp_path / "state/new").touch()
    DataDirectory(str(tmp_path), "comity", 1003).close()
    for name in ("damaged-3/wal/old", "damaged-3/state/old", "notes", "state/new"):
        assert (tmp_path / name).exists()
