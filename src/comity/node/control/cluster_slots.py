"""Redis Cluster emulation: hash slot ownership, and redirects for clients on the cluster port.

Clients on the ordinary port are never redirected, because any node accepts any command.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import NamedTuple

from comity.formats import resp
from comity.keyspaces.slots import SlotRange, slot_map
from comity.node.auth.acl_log import SLOT, TOLD
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.control.metadata_group import ControlGroup
from comity.node.groups.peers import Peers
from comity.node.runtime.config import HostConfig
from comity.node.runtime.context import NodeContext
from comity.placement import UNLABELLED, slot_of
from comity.security.rights import Denial
from comity.store.command_table import find, keys_of, nested_command

ACROSS = Denial(SLOT, b"", "CROSSSLOT Keys in request don't hash to the same slot")

NOTHING = {
    "dbsize": b":0\r\n",
    "flushall": resp.OK,
    "flushdb": resp.OK,
    "keys": b"*0\r\n",
    "scan": b"*2\r\n$1\r\n0\r\n*0\r\n",
}
"""Empty replies to commands on all keys. Cluster clients send these to every slot owner and combine the
results, so the owner of slot 0 answers for the whole cluster and the other nodes give these replies.
"""


class ClusterAddress(NamedTuple):
    """The address at which a node accepts Redis Cluster clients."""

    host: str
    port: int


@dataclass(eq=False)
class SlotMap:
    """This node's view of which nodes own each hash slot."""

    context: NodeContext
    config: HostConfig
    control: ControlGroup
    peers: Peers
    places: dict[int, ClusterAddress] = field(default_factory=dict)
    """The cluster address of each member that has one."""
    living: frozenset[int] = frozenset()
    """The nodes in `addresses` that are up."""
    stretches: list[SlotRange] = field(default_factory=list)
    _owners: list[tuple[int, ...]] = field(default_factory=list)
    """The nodes that serve each slot, indexed by slot, with the owner first."""
    _looked: tuple[int, int] = (-1, -1)
    _version: int = -1

    def look(self) -> None:
        """Rebuild the slot map if addresses, liveness or the catalogue have changed. Checks at most once per
        turn.
        """
        now = (self.context.moment, self.context.version)
        if now == self._looked:
            return
        self._looked = now
        places = self._places()
        here = self.context.node
        living = frozenset(node for node in places if node == here or self._is_up(node))
        if (places, living, self.context.version) == (self.places, self.living, self._version):
            return
        self.places, self.living, self._version = places, living, self.context.version
        self.stretches = slot_map(self.control.catalogue, list(places), living)
        self._owners = []
        for stretch in self.stretches:
            self._owners += [stretch.nodes] * (stretch.last + 1 - stretch.first)

    def _is_up(self, node: int) -> bool:
        return node in self.peers.up and node not in self.peers.silent

    def _places(self) -> dict[int, ClusterAddress]:
        """Return each member's cluster address.

        The host is taken from the member's client address, because a node may listen on a wildcard address.
        """
        machines = {**self.control.catalogue.machines, self.context.node: self.config.machine}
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
        self.look()
        return self._owners[slot]

    def id_of(self, node: int) -> bytes:
        """Return the stable Redis Cluster node ID of a node."""
        return name_of(f"{self.config.cluster}/{node}")

    # -- commands

    def denial(self, connection: Connection, route: CommandInfo, args: list[bytes]) -> Denial | None:
        """Return the MOVED, CROSSSLOT or empty reply for a command on the cluster port; None to run
        it here.
        """
        if route.only_first:
            slots = {slot_of(key) for key in args[route.first_key : route.first_key + 1]}
        elif route.name == "exec":
            queued = connection.queued or ()
            slots = {slot for each, words in queued for slot in _slots(each, words)}
        else:
            slots = _slots(route, args)
        if not slots:
            return self._silence(connection, route, args) if route.name in NOTHING else None
        if len(slots) > 1:
            return ACROSS
        slot = slots.pop()
        nodes, here = self.owners(slot), self.context.node
        if nodes[0] == here or (connection.reads_replicas and here in nodes and _reads(connection, route)):
            return None
        place = self.places[nodes[0]]
        return Denial(SLOT, b"", f"MOVED {slot} {place.host}:{place.port}")

    def _silence(self, connection: Connection, route: CommandInfo, args: list[bytes]) -> Denial | None:
        """Return the empty reply to a command on all keys, or None if this node must run the command.

        The owner of slot 0 runs it. So does any node inside MULTI, or for a SCAN that has already started.
        """
        begun = route.name == "scan" and args[1] != b"0"
        if begun or connection.queued is not None or self.owners(0)[0] == self.context.node:
            return None
        return Denial(TOLD, NOTHING[route.name])


def name_of(text: str) -> bytes:
    """Return a hash of `text` as 40 hexadecimal digits, the format of a Redis Cluster ID."""
    return blake2b(text.encode(), digest_size=20).hexdigest().encode()


def _slots(route: CommandInfo, args: list[bytes]) -> set[int]:
    """Return the hash slots of a command's keys or shard channels."""
    keys: Iterable[bytes]
    if "shard_channels" in route.command.flags:
        keys = args[1:2] if "publishes" in route.command.flags else args[1:]
    else:
        words = nested_command(args) or args
        command = find(words[0])
        keys = keys_of(command, words) if command is not None else ()
    return {slot_of(key) for key in keys}


def _reads(connection: Connection, route: CommandInfo) -> bool:
    """Return whether a command, or every queued command of an EXEC, is read-only."""
    if route.name == "exec":
        return all(_reads(connection, each) for each, _ in connection.queued or ())
    flags = route.command.flags
    return "readonly" in flags or flags.isdisjoint({"write", "script"})
