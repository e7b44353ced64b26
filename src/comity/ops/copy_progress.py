"""Reads from the nodes' statuses how far replicas have got with copying their data."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from comity.ops.node_status import NodeStatus


def copy_counters(seen: Iterable[NodeStatus]) -> dict[str, int]:
    """Return counters for a `ProgressDeadline`. The writes of clients alone do not keep them rising."""
    counters: dict[str, int] = {}
    keys: dict[str, dict[int, int]] = defaultdict(dict)
    for each in seen:
        for name, replica in (each.status or {}).get("groups", {}).items():
            for peer in replica.get("catching_up", {}).keys() - replica.get("stuck", {}).keys():
                counters[f"{name} {peer} entries"] = replica.get("peers", {}).get(peer, {}).get("match", 0)
            for peer, size_bytes in replica.get("snapshot_bytes_sent", {}).items():
                counters[f"{name} {peer} bytes"] = size_bytes
            if "cells" in replica.get("store", ()):
                keys[name][each.node] = replica["store"]["cells"]
    for name, counts in keys.items():  # Without a log, a replica advances by closing in on the fullest one.
        counters |= {f"{name} {node} keys": count - max(counts.values()) for node, count in counts.items()}
    return counters
