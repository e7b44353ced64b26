"""Detects acknowledged writes that a complete recovery point of a leaderless keyspace may miss."""

from collections.abc import Collection, Iterable

from comity.backup.format import GroupManifest
from comity.formats.keyspace_names import keyspace_of_group
from comity.node.runtime.messages.backup import Greeting, Group
from comity.replica import LINEARIZABLE


def reads_may_be_stale(group: Group) -> bool:
    """Return True if the backup's read of a key may miss an acknowledged write.

    The backup reads at the strongest level of the protocol, which for `paxos` is always linearizable.
    """
    replicated = bool(group.holders) and len(group.nodes) > 1
    return replicated and group.level != LINEARIZABLE and group.replication != "paxos"


def cut_off_replicas(group: Group, answered: Collection[Greeting]) -> tuple[int, ...]:
    """Return the IDs of the replicas that may hold the only copies of an acknowledged write, and that the
    backup or other replicas cannot reach.

    `answered` has the replies of the replicas that the backup reached.
    """
    present = {each.node: each.heard for each in answered}
    absent = {node for node in group.nodes if node not in present}
    if not reads_may_be_stale(group):
        return tuple(sorted(absent)) if 0 < group.write_quorum <= len(absent) else ()
    broken = {
        frozenset((node, peer))
        for node, reachable in present.items()
        for peer in present
        if reachable is not None and peer != node and peer not in reachable
    }
    while broken:  # Blame as few nodes as possible: first the one with the most broken links.
        worst = max(present, key=lambda node: (sum(node in link for link in broken), node))
        absent.add(worst)
        broken = {link for link in broken if worst not in link}
    return tuple(sorted(absent))


def has_hidden_replica(group: Group, answered: Collection[Greeting]) -> bool:
    """Return True if a replica that has not answered the backup is in contact with one that has."""
    heard = {peer for each in answered for peer in each.heard or ()} - {each.node for each in answered}
    return not heard.isdisjoint(group.nodes)


def missed_writes_warning(shares: Iterable[GroupManifest]) -> str:
    """Return a one-line warning about all keyspaces with unreachable replicas, or "" if there are none."""
    nodes: dict[str, set[int]] = {}
    for share in shares:
        if share.cut_off:
            nodes.setdefault(keyspace_of_group(share.group.name), set()).update(share.cut_off)
    return "; ".join(
        f"keyspace {name} may miss acknowledged writes: {'node' if len(found) == 1 else 'nodes'} "
        f"{', '.join(map(str, sorted(found)))} could not be reached by the backup or by other replicas"
        for name, found in sorted(nodes.items())
    )


def restore_notes(name: str, shares: Collection[GroupManifest]) -> list[str]:
    """Return the notes that `comity restore` prints about writes that a keyspace may miss."""
    if warning := missed_writes_warning(shares):
        return [warning]
    if any(reads_may_be_stale(share.group) for share in shares):
        return [f"keyspace {name} may miss acknowledged writes that had not reached every replica yet"]
    return []
