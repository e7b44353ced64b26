"""Redis Cluster emulation: hash slot ownership, and redirects for clients on the cluster port.

Clients on the ordinary port are never redirected, because any node accepts any command.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import NamedTuple

from comity.keyspaces.catalogue import DEFAULT
from comity.keyspaces.slots import SlotRange, gathered_at, primary_shard_map, slot_map
from comity.node.auth.acl_log import READY_REPLY, SLOT
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.control.metadata_group import MetadataGroup
from comity.node.control.topology import NodeLocator
from comity.node.groups.peers import Peers
from comity.node.runtime.config import HostConfig
from comity.node.runtime.context import NodeContext
from comity.placement import UNLABELLED, slot_of
from comity.placement.slots import slot_of_prefix
from comity.security.rights import Denial
from comity.store.command_table import find, keys_of, nested_command
from comity.store.commands.keys import scan_options
from comity.store.compat.glob import literal_prefix
from comity.store.errors import CommandError

CROSS_SLOT = Denial(SLOT, b"", "CROSSSLOT Keys in request don't hash to the same slot")
IS_REPLICA = Denial(SLOT, b"", "READONLY You can't write against a read only replica.")

EMPTY_REPLIES = {
    "dbsize": b":0\r\n",
    "keys": b"*0\r\n",
    "scan": b"*2\r\n$1\r\n0\r\n*0\r\n",
}
"""Empty replies to reads of all keys. Cluster clients send these to every slot owner and combine the
results, so one node answers for the whole cluster and the other nodes give these replies.
"""


class ClusterAddress(NamedTuple):
    """The address at which a node accepts Redis Cluster clients."""

    host: str
    port: int


@dataclass(eq=False)
class SlotMap:
    """The owners of each hash slot, as far as this node knows."""

    context: NodeContext
    config: HostConfig
    metadata: MetadataGroup
    peers: Peers
    addresses: dict[int, ClusterAddress] = field(default_factory=dict)
    """The cluster address of each member that has one."""
    live_nodes: frozenset[int] = frozenset()
    """The nodes in `addresses` that are up."""
    ranges: list[SlotRange] = field(default_factory=list)
    """The ranges of slots, in order, each with the nodes that serve it."""
    _owners: list[tuple[int, ...]] = field(default_factory=list)
    """The nodes that serve each slot, indexed by slot, with the owner first."""
    _masters: frozenset[int] = frozenset()
    """The nodes that own slots."""
    _replicas: frozenset[int] = frozenset()
    """The nodes that own no slots, and are listed as replicas."""
    _has_owned_slots: bool = False
    """Whether this node has been among `_masters`, so that a client may still take it for one."""
    _masters_by_group: dict[int, list[int]] = field(default_factory=dict)
    """For each group ID, those of `_masters` that hold a replica of the group."""
    _first_slots: frozenset[int] | None = None
    """The first slot of each range if they are divided evenly, or None if they follow shards."""
    _last_refresh_stamp: tuple[int, int] = (-1, -1)
    """The admission epoch and the catalogue version at the last `refresh`."""
    _catalogue_version: int = -1

    def refresh(self) -> None:
        """Rebuild the slot map if addresses, liveness or the catalogue have changed. Repeated calls are
        cheap: addresses and liveness are checked at most once per event-loop iteration.
        """
        now = (self.context.admission_epoch, self.context.catalogue_version)
        if now == self._last_refresh_stamp:
            return
        self._last_refresh_stamp = now
        addresses = self._cluster_addresses()
        live_nodes = frozenset(filter(self.peers.is_in_service, addresses))
        live_nodes = live_nodes or frozenset(addresses.keys() & {self.context.node})
        if (addresses, live_nodes, self.context.catalogue_version) == (
            self.addresses,
            self.live_nodes,
            self._catalogue_version,
        ):
            return
        self.addresses, self.live_nodes, self._catalogue_version = (
            addresses,
            live_nodes,
            self.context.catalogue_version,
        )
        self.ranges = slot_map(self.metadata.catalogue, list(addresses), live_nodes)
        is_even = primary_shard_map(self.metadata.catalogue) is None
        self._first_slots = frozenset(each.first for each in self.ranges) if is_even else None
        self._masters = frozenset(slot_range.nodes[0] for slot_range in self.ranges)
        self._replicas = frozenset(node for each in self.ranges for node in each.nodes) - self._masters
        self._has_owned_slots |= self.context.node in self._masters
        self._masters_by_group = {
            group.number: [node for node in group.nodes if node in self._masters]
            for group in self.metadata.catalogue.keyspaces.values()
        }
        self._owners = []
        for slot_range in self.ranges:
            self._owners += [slot_range.nodes] * (slot_range.last + 1 - slot_range.first)

    def _cluster_addresses(self) -> dict[int, ClusterAddress]:
        """Return each member's cluster address.

        The host is taken from the member's client address, because a node may listen on a wildcard address.
        """
        machines = {**self.metadata.catalogue.machines, self.context.node: self.config.machine}
        known, members = self.peers.addresses(), {*self.peers.members, self.context.node}
        found = {}
        for node in sorted(machines.keys() & members):
            host, _, port = machines.get(node, UNLABELLED).cluster.rpartition(":")
            if port or node == self.context.node:
                host = known.get(node, {}).get("redis", "").rpartition(":")[0] or host
                found[node] = ClusterAddress(host.strip("[]"), int(port or 0))
        return found

    def owners(self, slot: int) -> tuple[int, ...]:
        """Return the nodes that serve a slot, with the owner first."""
        self.refresh()
        return self._owners[slot]

    def _leader_for(self, connection: Connection) -> int:
        """Return the node at which a client's slots are gathered, or 0 if it gets `ranges`.

        A client that soon resends would repeat the writes that a follower has forwarded before it froze. So
        without shards it is sent to the leader, or stays here while there is none.
        """
        if not connection.has_short_deadline or self._first_slots is None:
            return 0
        locator = NodeLocator(self.context, self.metadata.router, self.peers, self.metadata)
        leader = locator.leader_of(locator.shards(DEFAULT).groups[0])
        return next((node for node in (leader, self.context.node) if node in self.live_nodes), 0)

    def ranges_for(self, connection: Connection) -> list[SlotRange]:
        """Return the slot map that a client gets. Call `refresh` first."""
        leader = self._leader_for(connection)
        return gathered_at(leader, self.ranges) if leader else self.ranges

    def listed(self, nodes: tuple[int, ...]) -> tuple[int, ...]:
        """Return the nodes of a slot that clients are told about: its owner, and the replicas that own no
        slots. Redis Cluster clients expect a node to be either a master or a replica, never both.
        """
        return nodes[0], *(node for node in nodes[1:] if node not in self._masters)

    def notifies(self, group: int, key: bytes) -> bool:
        """Return whether this node sends the notifications of a key in `group` on the cluster port.

        Clients subscribe at every master, so only one master does: the slot's owner if it holds the group,
        and otherwise the first that does. Other nodes send all that they apply, as Redis's replicas do.
        """
        owner, here = self.owners(slot_of(key))[0], self.context.node
        holders = self._masters_by_group.get(
            group, [owner]
        )  # Every node holds the groups that are not listed.
        if not holders or here not in self._masters:
            return True
        return here == (owner if owner in holders else holders[0])

    def redis_node_id(self, node: int) -> bytes:
        """Return the stable Redis Cluster node ID of a node."""
        return hex_id(f"{self.config.cluster}/{node}")

    # -- commands

    def denial(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> Denial | None:
        """Return the reply that replaces a command on the Redis Cluster port (a MOVED redirect, a CROSSSLOT
        or READONLY error, or an entry of `EMPTY_REPLIES`), or None if this node should run the command.

        Any node but a replica flushes all keys, because a client with an old slot map may reach only some.
        """
        if info.single_key:
            slots = {slot_of(key) for key in args[info.first_key : info.first_key + 1]}
        elif info.name == "exec":
            queued = connection.multi.commands or ()
            slots = {slot for each, inner_args in queued for slot in _command_slots(each, inner_args)}
        else:
            slots = _command_slots(info, args)
        if info.is_flush and connection.multi.commands is None:
            self.refresh()
            return IS_REPLICA if self.context.node in self._replicas else None
        if not slots:
            return self._empty_reply(connection, info, args) if info.name in EMPTY_REPLIES else None
        if len(slots) > 1:
            return CROSS_SLOT
        slot = slots.pop()
        nodes, here = self.owners(slot), self.context.node
        if (leader := self._leader_for(connection)) and slot not in (self._first_slots or ()):
            nodes = (leader,)
        if nodes[0] == here or (
            connection.options.reads_replicas and here in nodes and _is_read_only(connection, info)
        ):
            return None
        return self._redirection(slot, nodes[0])

    def _redirection(self, slot: int, owner: int) -> Denial:
        address = self.addresses[owner]
        # As in Redis, an IPv6 host has no brackets here: clients split at the last colon.
        return Denial(SLOT, b"", f"MOVED {slot} {address.host}:{address.port}")

    def _empty_reply(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> Denial | None:
        """Return the empty reply to a read of all keys, or None if this node must run the command.

        The owner of `_answering_slot` runs it, as do the nodes that are listed as its replicas.
        So does any node inside MULTI, or for a SCAN that has already started. A node that has left the slot
        map redirects the command, because its sender has an old map, and may ask no node that runs it.
        """
        started = info.name == "scan" and args[1] != b"0"
        if started or connection.multi.commands is not None:
            return None
        slot, here = _answering_slot(info, args), self.context.node
        if here in self.listed(self.owners(slot)):
            return None
        if self._has_owned_slots and here not in self._masters and here not in self._replicas:
            return self._redirection(slot, self.owners(slot)[0])
        return Denial(READY_REPLY, EMPTY_REPLIES[info.name])


def hex_id(text: str) -> bytes:
    """Return a hash of `text` as 40 hexadecimal digits, the format of a Redis Cluster ID."""
    return blake2b(text.encode(), digest_size=20).hexdigest().encode()


def _answering_slot(info: CommandInfo, args: list[bytes]) -> int:
    """Return the slot whose owner answers a command on all keys. If its pattern is confined to one hash tag,
    that is the tag's slot, because some clients ask no other node. Otherwise it is 0.
    """
    pattern = args[1] if info.name == "keys" else b"*"
    if info.name == "scan":
        with suppress(CommandError):  # The node that runs the command reports it.
            pattern = scan_options(args).pattern
    return slot_of_prefix(literal_prefix(pattern)) or 0


def _command_slots(info: CommandInfo, args: list[bytes]) -> set[int]:
    """Return the hash slots of a command's keys or shard channels."""
    keys: Iterable[bytes]
    if "shard_channels" in info.command.flags:
        keys = args[1:2] if "publishes" in info.command.flags else args[1:]
    else:
        inner_args = nested_command(args) or args
        command = find(inner_args[0])
        keys = keys_of(command, inner_args) if command is not None else ()
    return {slot_of(key) for key in keys}


def _is_read_only(connection: Connection, info: CommandInfo) -> bool:
    """Return whether a command, or every queued command of an EXEC, is read-only."""
    if info.name == "exec":
        return all(_is_read_only(connection, each) for each, _ in connection.multi.commands or ())
    flags = info.command.flags
    return "readonly" in flags or flags.isdisjoint({"write", "script"})
