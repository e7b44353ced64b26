"""Starts an in-memory cluster with a running backup."""

from __future__ import annotations

from typing import Any

from tests.support.backup_cluster import BackupHarness
from tests.support.memory_cluster import Cluster


def start_backup(**more: Any) -> BackupHarness:
    cluster = Cluster(**more)
    cluster.elect()
    return BackupHarness(cluster)
