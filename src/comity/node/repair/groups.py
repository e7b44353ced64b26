"""The groups whose data a node must have, and whether a peer's snapshot may take the place of that data."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from comity.keyspaces.catalogue import FIRST_GROUP_ID, Catalogue
from comity.keyspaces.options import AnyProtocol
from comity.node.groups.factory import ReplicaFactory, chartered_group_number, group_number
from comity.node.runtime.messages.repair import RepairOrder
from comity.protocols.byzantine.charter import read_charters
from comity.replica import (
    CoreContext,
    Members,
    NodeId,
    Protocol,
    Record,
    Recovered,
    SeededRng,
    UnusableRecord,
    View,
)
from comity.replica.logged import Appended, LoggedCore
from comity.store.errors import REBUILD_ADVICE

_decode_entry = msgspec.msgpack.Decoder(Appended).decode


@dataclass(frozen=True)
class StoredGroup:
    """A group of which this node may have data."""

    number: int
    name: str
    replication: str
    options: Mapping[str, object]
    protocol: AnyProtocol | None
    is_expected: bool = True
    """Whether this node has a replica, or may have had one whose promises it must remember."""

    @property
    def is_restorable(self) -> bool:
        """Whether a peer's state can replace this node's. A leaderless replica keeps its promises and
        acknowledged writes in the storage engine, and a Byzantine replica must not trust one peer.
        """
        return isinstance(self.protocol, Protocol) and self.replication != "byzantine"

    @property
    def rebuild_advice(self) -> str:
        return f"keyspace {self.name} is {self.replication}, so no peer can supply it; {REBUILD_ADVICE}"

    @property
    def no_peer_advice(self) -> str:
        return f"no healthy peer has {self.name}; start or reconnect one; if all are lost, restore a backup"


def configured_groups(factory: ReplicaFactory) -> list[StoredGroup]:
    """Return the groups that the node's settings define, the metadata group first."""
    config, protocols = factory.config, factory.protocols
    groups = [
        StoredGroup(
            group_number(each.name), each.name, each.replication, each.options, protocols[each.replication]
        )
        for each in config.keyspaces
    ]
    names = [read_charters(data)[0].name for data in config.charters]
    groups += [StoredGroup(chartered_group_number(name), name, "byzantine", {}, None) for name in names]
    return sorted(groups, key=lambda group: group.number)


def catalogue_groups(factory: ReplicaFactory, catalogue: Catalogue) -> list[StoredGroup]:
    """Return all groups of a catalogue. A former replica keeps its data, so this node may have any."""
    node, logged = factory.context.node, factory.wal.untaken_groups()
    return [
        StoredGroup(
            spec.number,
            spec.name,
            spec.replication,
            spec.options,
            factory.protocols.get(spec.replication),
            spec.number in logged
            or node in spec.view.everyone()
            or node in spec.nodes
            or spec.replication == "paxos",
        )
        for spec in catalogue.keyspaces.values()
    ]


def is_outdated(factory: ReplicaFactory, catalogue: Catalogue) -> bool:
    """Return whether the WAL has records of a group that was created after `catalogue`."""
    configured = {group.number for group in configured_groups(factory)}
    unknown = set(factory.wal.untaken_groups()) - configured
    return any(number >= FIRST_GROUP_ID + catalogue.numbers for number in unknown)


def is_deleted(number: int, catalogue: Catalogue) -> bool:
    """Return whether a group once was in the catalogue, and has been dropped or replaced by a migration."""
    was_created = FIRST_GROUP_ID <= number < FIRST_GROUP_ID + catalogue.numbers
    return was_created and all(spec.number != number for spec in catalogue.keyspaces.values())


def may_supply(peer: NodeId, number: int, order: RepairOrder, catalogue: Catalogue) -> bool:
    """Return whether a group may be copied from a peer. An order can name the nodes whose replicas agreed.
    Once the group has moved away from all of them, its new replicas take their place.
    """
    agreeing = order.groups.get(number)
    if not agreeing or peer in agreeing:
        return True
    nodes = next((spec.nodes for spec in catalogue.keyspaces.values() if spec.number == number), ())
    return peer in nodes and set(nodes).isdisjoint(agreeing)


def fits(node: int, group: StoredGroup, recovered: Recovered) -> bool:
    """Return whether a replica can recover from its WAL records and this state, and would then have a log
    that is at least as up to date as the one that it acknowledged.

    The protocol decides: this builds its core, and never starts it.
    """
    protocol = group.protocol
    assert isinstance(protocol, Protocol)
    context = CoreContext(
        node=node,
        group=group.name,
        members=Members(()),
        stream=lambda label: SeededRng(0, label),
        note=lambda *_, **__: None,
        view=View(0, ()),
    )
    try:
        core = protocol.build(context, msgspec.convert(group.options, protocol.options), recovered)
    except UnusableRecord:
        return False
    return isinstance(core, LoggedCore) and core.end >= _last_entry(recovered.records)


def _last_entry(records: Sequence[Record]) -> tuple[int, int]:
    """Return the (term, index) of the last log entry among a group's WAL records."""
    last = next((record for record in reversed(records) if record.index), None)
    return (0, 0) if last is None else (_decode_entry(last.data).term, last.index)
