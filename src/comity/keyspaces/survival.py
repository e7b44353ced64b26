"""Whether a replica group outlasts the loss of some of its nodes."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.options import AnyProtocol, guarantees_of, is_chartered, one_replica_suffices


def shortage(
    name: str,
    protocol: AnyProtocol,
    options: Mapping[str, Any],
    nodes: Collection[int],
    absent: Collection[int],
) -> str:
    """Return why a group on `nodes` loses data or its majority without the `absent` ones, or ""."""
    promise = guarantees_of(protocol, options, len(nodes))
    copies = (promise.holders if promise is not None else 0) or len(nodes)
    if promise is not None and len(absent) < promise.write_quorum and 2 * len(absent) < len(nodes):
        return ""  # Every acknowledged write keeps a copy, and the group keeps its majority.
    if len(absent) * (1 if one_replica_suffices(protocol) else 2) < copies:
        return ""
    return (
        f"keyspace {name!r} stores each key on {copies} of the nodes {_format_nodes(nodes)}, and "
        f"too few remain without {_format_nodes(absent)}"
    )


def removal_losses(
    catalogue: Catalogue,
    protocols: Mapping[str, AnyProtocol],
    down: Collection[int],
    staying: Collection[int],
) -> Iterator[str]:
    """Yield the `shortage` of each group that needs one of the `down` nodes, which cannot hand their replicas
    over. `staying` are the working members that remain.
    """
    for group in catalogue.keyspaces.values():
        protocol, migration = protocols.get(group.replication), catalogue.migrations.get(group.keyspace)
        if migration is not None and migration.desired.drop and not migration.desired.keep_keys:
            continue
        if protocol is not None and is_chartered(protocol):  # Its charter names its nodes.
            continue
        # A protocol that this node lacks is assumed to need a majority, as Raft does.
        protocol, options = (protocols["raft"], {}) if protocol is None else (protocol, group.options)
        for nodes in (group.view.nodes, group.view.outgoing):
            absent = [node for node in nodes if node not in staying]
            if not set(nodes).isdisjoint(down) and (
                text := shortage(group.name, protocol, options, nodes, absent)
            ):
                yield text


def _format_nodes(nodes: Collection[int]) -> str:
    return ", ".join(map(str, sorted(nodes)))
