"""Redis Cluster commands, with which clients discover the owners of hash slots: CLUSTER, READONLY and others.

They work only on the cluster port. On the ordinary port every node accepts every command, and replies to
these as a standalone Redis server does.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.control.cluster_slots import SlotMap, hex_id
from comity.node.dispatch.local import PER_SUBCOMMAND, Commands, Handler, NodeCommand, subcommand
from comity.placement import SLOTS, slot_of
from comity.security.visibility import may_count_keys, may_see_key
from comity.store.command import NONDETERMINISTIC_TIP
from comity.store.compat.arguments import integer
from comity.store.engines.layout import HASH_BYTES
from comity.store.errors import CommandError
from comity.store.state.probe_keys import without_probe_keys

CLUSTER_SUPPORT_DISABLED = b"-ERR This instance has cluster support disabled\r\n"
MAX_SCANNED_KEYS = 10_000
"""The maximum number of keys in a group that is scanned for the keys of a slot. Keys are not
indexed by slot.
"""


@dataclass(eq=False)
class ClusterCommands(Commands):
    """The Redis Cluster commands, with the reply formats of Redis 7."""

    slots: SlotMap

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("CLUSTER", -2, "", None, "server", "3.0.0",
                "Inspect the Redis Cluster topology; available only on the cluster port",
                complexity=PER_SUBCOMMAND),
            subcommand("CLUSTER SLOTS", 2, "loading stale", self._slots, "3.0.0",
                "List the slot ranges and their nodes", tips=NONDETERMINISTIC_TIP),
            subcommand("CLUSTER SHARDS", 2, "loading stale", self._shards, "7.0.0",
                "List the owners of slots, and their replicas", tips=NONDETERMINISTIC_TIP),
            subcommand("CLUSTER NODES", 2, "loading stale", self._nodes, "3.0.0",
                "List the nodes, one per line", tips=NONDETERMINISTIC_TIP),
            subcommand("CLUSTER INFO", 2, "loading stale", self._info, "3.0.0", "Describe the cluster",
                tips=NONDETERMINISTIC_TIP),
            subcommand("CLUSTER MYID", 2, "loading stale", self._myid, "3.0.0",
                "Return the Redis Cluster ID of this node"),
            subcommand("CLUSTER MYSHARDID", 2, "loading stale", self._myshardid, "7.2.0",
                "Return the Redis Cluster shard ID of this node", tips=NONDETERMINISTIC_TIP),
            subcommand("CLUSTER KEYSLOT string", 3, "loading stale", _keyslot, "3.0.0",
                "Return the hash slot of a key"),
            subcommand("CLUSTER COUNTKEYSINSLOT slot", 3, "stale", self._count_keys, "3.0.0",
                "Count a slot's keys in this node's log-replicated shards"),
            subcommand("CLUSTER GETKEYSINSLOT slot count", 4, "stale", self._list_keys, "3.0.0",
                "List a slot's keys in this node's log-replicated shards", tips=NONDETERMINISTIC_TIP),
            subcommand("CLUSTER HELP", 2, "loading stale", None, "5.0.0", "List the subcommands"),
            NodeCommand("READONLY", 1, "loading stale fast", partial(_set_replica_reads, True), "connection",
                "3.0.0", "On the cluster port, allow reads from this node's replicas"),
            NodeCommand("READWRITE", 1, "loading stale fast", partial(_set_replica_reads, False),
                "connection", "3.0.0",
                "On the cluster port, allow reads only from the slots that this node owns"),
            NodeCommand("ASKING", 1, "fast", _asking, "connection", "3.0.0",
                "No effect: the cluster port never sends ASK redirections"),
        )  # fmt: skip
        self.handlers = {name: self._cluster_port_only(each) for name, each in self.handlers.items()}

    def _cluster_port_only(self, answer: Handler) -> Handler:
        """Wrap a handler so that it rejects clients that are not on the Redis Cluster port, and refreshes the
        slot map for the others.
        """

        def reply(connection: Connection, args: list[bytes]) -> bytes | None:
            if not connection.on_cluster_port:
                return CLUSTER_SUPPORT_DISABLED
            self.slots.refresh()
            return answer(connection, args)

        return reply

    # -- slot ownership

    def _ranges_by_owner(self, connection: Connection) -> dict[int, list[tuple[int, int]]]:
        """Return the inclusive slot ranges of each node that owns slots."""
        owned: dict[int, list[tuple[int, int]]] = {}
        for first, last, nodes in self.slots.ranges_for(connection):
            ranges = owned.setdefault(nodes[0], [])
            joins = bool(ranges) and ranges[-1][1] + 1 == first
            ranges.append((ranges.pop()[0] if joins else first, last))
        return owned

    def _replicas_by_owner(self, connection: Connection) -> dict[int, list[int]]:
        """Return, for each slot owner, the nodes that replicate its slots and own none themselves."""
        found: dict[int, list[int]] = {node: [] for node in self._ranges_by_owner(connection)}
        for _, _, nodes in self.slots.ranges:
            for node in self.slots.listed(nodes)[1:]:
                if node not in found[nodes[0]]:
                    found[nodes[0]].append(node)
        return found

    def _slots(self, connection: Connection, args: list[bytes]) -> bytes:
        rows = []
        for first, last, nodes in self.slots.ranges_for(connection):
            described = [self._encode_endpoint(connection, node) for node in self.slots.listed(nodes)]
            rows.append(resp.array([resp.integer(first), resp.integer(last), *described]))
        return resp.array(rows)

    def _encode_endpoint(self, connection: Connection, node: int) -> bytes:
        host, port = self.slots.addresses[node]
        more = resp.mapping([], connection.protocol)
        return resp.array(
            [resp.bulk(host.encode()), resp.integer(port), resp.bulk(self.slots.redis_node_id(node)), more]
        )

    def _shards(self, connection: Connection, args: list[bytes]) -> bytes:
        replicas, protocol = self._replicas_by_owner(connection), connection.protocol
        shards = []
        for owner, ranges in self._ranges_by_owner(connection).items():
            slots = [resp.integer(edge) for slot_range in ranges for edge in slot_range]
            nodes = [self._describe_node(node, node == owner, protocol) for node in (owner, *replicas[owner])]
            pairs = [(resp.bulk(b"slots"), resp.array(slots)), (resp.bulk(b"nodes"), resp.array(nodes))]
            shards.append(resp.mapping(pairs, protocol))
        return resp.array(shards)

    def _describe_node(self, node: int, owns: bool, protocol: int) -> bytes:
        """Describe a node for CLUSTER SHARDS: as the master if it `owns` the shard's slots, else as a
        replica.
        """
        host, port = self.slots.addresses[node]
        fields = {
            b"id": resp.bulk(self.slots.redis_node_id(node)),
            b"port": resp.integer(port),
            b"ip": resp.bulk(host.encode()),
            b"endpoint": resp.bulk(host.encode()),
            b"role": resp.bulk(b"master" if owns else b"replica"),
            b"replication-offset": resp.integer(self.router.default.machine.applied),
            b"health": resp.bulk(b"online"),
        }
        return resp.mapping([(resp.bulk(name), value) for name, value in fields.items()], protocol)

    def _nodes(self, connection: Connection, args: list[bytes]) -> bytes:
        slots, owned = self.slots, self._ranges_by_owner(connection)
        masters = {
            node: owner for owner, nodes in self._replicas_by_owner(connection).items() for node in nodes
        }
        addresses = slots.peers.addresses()
        lines = []
        for node, (host, port) in slots.addresses.items():
            up, master = node in slots.live_nodes, masters.get(node)
            peer = addresses.get(node, {}).get("peer", "").rpartition(":")[2] or "0"
            flags = ["myself"] if node == self.context.node else []
            flags.append("master" if master is None else "slave")
            if not up:
                flags.append("fail")
            words = [
                slots.redis_node_id(node).decode(),
                f"{host}:{port}@{peer}",
                ",".join(flags),
                "-" if master is None else slots.redis_node_id(master).decode(),
                f"0 {self.context.wall_ms} {self.context.catalogue_version}",
                "connected" if up else "disconnected",
                *(f"{first}-{last}" if first < last else str(first) for first, last in owned.get(node, ())),
            ]
            lines.append(" ".join(words) + "\n")
        return resp.verbatim("".join(lines).encode(), connection.protocol)

    def _info(self, connection: Connection, args: list[bytes]) -> bytes:
        fields = {
            "cluster_state": "ok",
            "cluster_slots_assigned": SLOTS,
            "cluster_slots_ok": SLOTS,
            "cluster_slots_pfail": 0,
            "cluster_slots_fail": 0,
            "cluster_known_nodes": len(self.slots.addresses),
            "cluster_size": len(self._ranges_by_owner(connection)),
            "cluster_current_epoch": self.context.catalogue_version,
            "cluster_my_epoch": self.context.catalogue_version,
            "cluster_stats_messages_sent": 0,
            "cluster_stats_messages_received": 0,
            "total_cluster_links_buffer_limit_exceeded": 0,
        }
        text = "".join(f"{name}:{value}\r\n" for name, value in fields.items())
        return resp.verbatim(text.encode(), connection.protocol)

    def _myid(self, connection: Connection, args: list[bytes]) -> bytes:
        return resp.bulk(self.slots.redis_node_id(self.context.node))

    def _myshardid(self, connection: Connection, args: list[bytes]) -> bytes:
        here = self.context.node
        owner = next(
            (owner for owner, nodes in self._replicas_by_owner(connection).items() if here in nodes), here
        )
        return resp.bulk(hex_id(f"shard of {self.slots.redis_node_id(owner).decode()}"))

    # -- the keys of a slot

    def _count_keys(self, connection: Connection, args: list[bytes]) -> bytes:
        keys = self._keys_in_slot(_parse_slot(args[2]))
        return resp.integer(sum(1 for _ in keys) if may_count_keys(connection.login.permissions, 0) else 0)

    def _list_keys(self, connection: Connection, args: list[bytes]) -> bytes:
        slot, limit = _parse_slot(args[2]), integer(args[3])
        if limit < 0:
            raise CommandError(b"ERR Invalid slot or number of keys")
        found = (key for key in self._keys_in_slot(slot) if may_see_key(connection.login.permissions, key, 0))
        return resp.array([resp.bulk(key) for _, key in zip(range(limit), found, strict=False)])

    def _keys_in_slot(self, slot: int) -> Iterator[bytes]:
        """Yield the keys of a hash slot of database 0 in this node's log-replicated groups. Raises
        `CommandError` if a group has too many keys to scan.
        """
        for group in self.router.replicas.values():
            if group.keyed:
                continue
            context = group.machine.context
            if context.keys > MAX_SCANNED_KEYS:
                raise CommandError(b"ERR this node has too many keys to search by slot: use SCAN")
            for place, _ in without_probe_keys(context.walk_unexpired()):
                key = place[HASH_BYTES:]
                if slot_of(key) == slot and self.router.tables[0].route_key(key) is group:
                    yield key


def _keyslot(connection: Connection, args: list[bytes]) -> bytes:
    return resp.integer(slot_of(args[2]))


def _parse_slot(text: bytes) -> int:
    slot = integer(text)
    if not 0 <= slot < SLOTS:
        raise CommandError(b"ERR Invalid slot")
    return slot


def _set_replica_reads(enabled: bool, connection: Connection, args: list[bytes]) -> bytes:
    connection.options.reads_replicas = enabled
    return resp.OK


def _asking(connection: Connection, args: list[bytes]) -> bytes:
    """Accept ASKING for compatibility; it has no effect."""
    return resp.OK
