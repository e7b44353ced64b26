"""Starts an in-memory cluster with a running backup."""

from __future__ import annotations

from typing import Any

from tests.support.backup_cluster import BackedUp
from tests.support.memory_cluster import Cluster


def started(**more: Any) -> BackedUp:
    cluster = Cluster(**more)
    cluster.elect()
    return BackedUp(cluster)
