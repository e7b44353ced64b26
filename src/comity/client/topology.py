"""The client's view of the cluster: its nodes, their load, and the leader and replicas of each replication
group.
"""

import random
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from redis.utils import str_if_bytes

from comity.client.member import Member
from comity.client.spreading import Spreading
from comity.parsing.addresses import WILDCARD_HOSTS, host_error
from comity.parsing.urls import reject_bare_number
from comity.placement import WHOLE, Shards
from comity.placement.balancers import BALANCERS

DEFAULT_PORT = 6379
LINEARIZABLE = "linearizable"
UNKNOWN_SHARDS = Shards(WHOLE, (b"",), (0,))
"""The shard map assumed for a keyspace whose routes are not known: one shard with all keys."""


class Keyspace(NamedTuple):
    """A keyspace's default consistency level and routing information."""

    level: str = LINEARIZABLE
    logged: bool = False
    """Whether the keyspace is log-replicated, and so can deduplicate writes."""
    shards: Shards = UNKNOWN_SHARDS
    leaders: Mapping[int, Member] = {}
    """The leader of each replication group, by group ID."""
    replicas: Mapping[int, Sequence[Member]] = {}
    """The replicas of each replication group, by group ID."""
    exists: bool = True
    """False for a database that has not been written yet, and so has no replicas."""


UNKNOWN_KEYSPACE = Keyspace()


class ClusterTopology:
    """The client's routing table: the cluster's nodes, and the keyspaces, shards and leaders of the client's
    database. The keyspace of a numbered database has the name `default` here.
    """

    def __init__(
        self, seeds: Iterable[tuple[str, int]], balancer: str, zone: str, spread_by: int | str | None = None
    ) -> None:
        if balancer not in BALANCERS:
            raise ValueError(f"unknown balancer {balancer!r}; use one of: {', '.join(BALANCERS)}")
        self.zone = zone
        self.balancer = BALANCERS[balancer](random.random)
        self.seeds = [Member(host, port) for host, port in seeds]
        """The configured addresses. They are the fallback when the advertised addresses are unreachable."""
        self.member_by_address = {member.name: member for member in self.seeds}
        self.keyspaces: dict[bytes, Keyspace] = {}
        self.default = UNKNOWN_KEYSPACE
        """The keyspace of the keys that have no keyspace prefix."""
        self.levels: set[str] = set()
        """The default consistency levels of all keyspaces."""
        self.all_log_replicated = True
        """Whether every keyspace is log-replicated."""
        self.layout_version = 0
        """Incremented when a keyspace is created or dropped, or changes its level or shards."""
        self.change_hints = 0
        """The number of times that the client has had reason to think that a keyspace's definition
        changed.
        """
        self.change_hints_handled = 0
        """The number of suspected keyspace changes that had been counted when the last successful refresh
        began.
        """
        self.refresh_requested = threading.Event()
        """Set to request an early topology refresh."""
        self._balancer_lock = threading.RLock()
        self.spreading = None if spread_by is None else Spreading(spread_by, zone)
        """Chooses the node for every command, if the client keeps to one."""
        self._rank_nodes()

    def _rank_nodes(self) -> None:
        if self.spreading is not None:
            self.spreading.rank(self.member_by_address.values(), self.seeds)

    def update(self, nodes: Sequence[Any], keyspaces: Sequence[Any]) -> None:
        """Replace the routing table with the nodes and keyspaces from a COMITY.ROUTES reply."""
        before = {(member.host, member.port): member for member in self.all_nodes()}
        by_number: dict[int, Member] = {}
        for node, host, port, zone, up in nodes:
            if not port or str_if_bytes(host) in WILDCARD_HOSTS:
                continue  # The node has no address that clients can connect to.
            where = str_if_bytes(host), int(port)
            member = by_number[node] = before.get(where) or Member(*where)
            member.zone, member.down = str_if_bytes(zone), not up
            if not member.recently_used:
                member.observed_latency = (
                    0.0  # Forget an old latency, so that a once slow node gets another chance.
                )
            member.recently_used = False
        found = {}
        for name, level, partition, logged, parts in keyspaces:
            starts, groups = (tuple(part[at] for part in parts) for at in (0, 1))
            found[name] = Keyspace(
                str_if_bytes(level),
                bool(logged),
                Shards(str_if_bytes(partition), starts, groups),
                {group: by_number[leader] for _, group, leader, _ in parts if leader in by_number},
                {
                    group: [by_number[node] for node in held if node in by_number]
                    for _, group, _, held in parts
                },
                any(held for *_, held in parts),
            )
        changed = _layout(found) != _layout(self.keyspaces)
        self.member_by_address = {
            member.name: member for member in by_number.values()
        } or self.member_by_address
        self.keyspaces, self.default = found, found.get(b"default", UNKNOWN_KEYSPACE)
        self.levels = {keyspace.level for keyspace in found.values()}
        self.all_log_replicated = all(keyspace.logged for keyspace in found.values())
        self.layout_version += changed
        self._rank_nodes()

    def keyspace_of(self, key: bytes) -> Keyspace:
        """Return the keyspace that the key's prefix before the first colon names, or else `default`."""
        name, colon, _ = key.partition(b":")
        return self.keyspaces.get(name, self.default) if colon else self.default

    # -- feedback from calls

    def mark_unreachable(self, member: Member) -> None:
        """Avoid a node until it answers a probe."""
        member.unreachable = True
        self.refresh_requested.set()

    def suspect(self, member: Member, key: bytes | None = None) -> None:
        """Ask the refresher to check whether a node is up and can reach a majority, after a call on `key`."""
        member.suspected = True
        if self.spreading is not None:
            self.spreading.suspect(member, key)
        self.refresh_requested.set()

    def mark_outdated(self) -> None:
        """Request a refresh because a keyspace may have changed."""
        self.change_hints += 1
        self.refresh_requested.set()

    @property
    def outdated(self) -> bool:
        """Whether a keyspace's definition may have changed since the routing table was fetched."""
        return self.change_hints != self.change_hints_handled

    # -- node selection

    def all_nodes(self) -> list[Member]:
        """Return the known nodes, followed by any other seed addresses."""
        return list(dict.fromkeys([*self.member_by_address.values(), *self.seeds]))

    def should_fail_over(self, member: Member) -> bool:
        """Return True if this node is unavailable and another one is available."""
        return member.unavailable and not all(other.unavailable for other in self.all_nodes())

    def choose(self, key: bytes = b"", among: Sequence[Member] = (), but: Member | None = None) -> Member:
        """Pick an available node with the balancer, preferring those in `among`, then the client's zone.

        The node `but` is chosen only if no other is available.
        """
        if self.spreading is not None and (own := self.spreading.choose(but)):
            return own
        for some in (among, self.member_by_address.values(), self.seeds):
            if there := [member for member in some if member is not but and not member.unavailable]:
                break
        else:
            return random.choice(self.all_nodes()) if but is None or but.unavailable else but
        if self.zone:
            there = [member for member in there if member.zone == self.zone] or there
        if len(there) == 1:
            return there[0]
        with self._balancer_lock:
            return self.balancer.choose(there, key)

    def leader(self, keyspace: Keyspace, group: int, key: bytes = b"") -> Member:
        """Return a group's leader if it is available, and otherwise another node."""
        member = keyspace.leaders.get(group)
        if member is not None and not member.unavailable:
            return member
        if keyspace.logged and member is not None:
            self.refresh_requested.set()  # A new leader will be elected soon.
        return self.choose(key, keyspace.replicas.get(group, ()))

    def adjust_in_flight(self, member: Member, connections: int) -> None:
        """Add `connections`, which may be negative, to a node's count of connections in use."""
        with self._balancer_lock:
            member.in_flight += connections


def _layout(keyspaces: Mapping[bytes, Keyspace]) -> dict[bytes, object]:
    """Return the level and shards of each keyspace, whose changes increment `layout_version`."""
    return {name: (each.level, each.shards.starts, each.shards.groups) for name, each in keyspaces.items()}


def parse_address(node: str) -> tuple[str, int]:
    """Split `host:port`, using the default Redis port if there is none. Raises `ValueError`."""
    reject_bare_number(node)
    host, colon, port = node.rpartition(":")
    if not colon or "]" in port:
        host, port = node, str(DEFAULT_PORT)
    if not port.isdigit():
        raise ValueError(f"invalid node address {node!r}; use host:port")
    if advice := host_error(host):
        raise ValueError(f"invalid node address {node!r}{advice}")
    return host.strip("[]"), int(port)
