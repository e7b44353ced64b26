"""Reads from the nodes' statuses how far replicas have got with copying their data."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from comity.observe.group_status import GroupStatus, PeerProgress
from comity.observe.status import Status
from comity.ops.node_status import NodeStatus


def copy_counters(seen: Iterable[NodeStatus]) -> dict[str, int]:
    """Return counters for a `ProgressDeadline`. The writes of clients alone do not keep them rising."""
    counters: dict[str, int] = {}
    keys: dict[str, dict[int, int]] = defaultdict(dict)
    for each in seen:
        for name, replica in (each.status.groups if each.status else {}).items():
            for peer in (replica.catching_up or {}).keys() - (replica.stuck or {}).keys():
                counters[f"{name} {peer} entries"] = (replica.peers or {}).get(
                    peer, PeerProgress()
                ).match or 0
            for peer, size_bytes in (replica.snapshot_bytes_sent or {}).items():
                counters[f"{name} {peer} bytes"] = size_bytes
            if replica.store and replica.store.cells is not None:
                keys[name][each.node] = replica.store.cells
    for name, counts in keys.items():  # Without a log, a replica advances by closing in on the fullest one.
        counters |= {f"{name} {node} keys": count - max(counts.values()) for node, count in counts.items()}
    return counters


def replicas_behind(earlier: Mapping[int, Status], later: Mapping[int, Status]) -> list[tuple[int, str]]:
    """Return the node and the group of each voter that has not applied what was committed `earlier`.

    Both arguments are by node ID. Comparing two moments lets a replica pass under a steady load.
    """
    commits: dict[str, int] = defaultdict(int)
    for _, name, replica in _voters(earlier):
        commits[name] = max(commits[name], replica.commit or 0)
    return [
        (node, name)
        for node, name, replica in _voters(later)
        if replica.applied is not None and replica.applied < commits[name]
    ]


def _voters(statuses: Mapping[int, Status]) -> Iterator[tuple[int, str, GroupStatus]]:
    for node, status in statuses.items():
        for name, replica in status.groups.items():
            if node in replica.membership.voters and name not in status.elsewhere:
                yield node, name, replica
