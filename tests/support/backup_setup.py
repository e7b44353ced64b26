"""Starts an in-memory cluster with a running backup."""

from pathlib import Path
from typing import Any

from tests.support.backup_cluster import BackupHarness
from tests.support.memory_cluster import Cluster

from comity.server.disk.datadir import Bootstrap, DataDirectory

BOOTSTRAP = Bootstrap("1=127.0.0.1:1,2=127.0.0.1:2,3=127.0.0.1:3", False)


def start_backup(**more: Any) -> BackupHarness:
    cluster = Cluster(**more)
    cluster.elect()
    return BackupHarness(cluster)


def directory_of(cluster: Cluster, node: int, within: Path) -> Path:
    path = within / f"node-{node}"
    DataDirectory(str(path), "comity", node, BOOTSTRAP).close()
    for name, data in cluster.segments[node].items():
        (path / "wal" / name).write_bytes(data)
    return path
