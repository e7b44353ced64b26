"""What a client knows of its cluster: which nodes there are, what each has to do, and who leads what."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from redis.utils import str_if_bytes

from comity.placement import WHOLE, Shards
from comity.placement.balancers import BALANCERS

PORT = 6379
LATELY = 0.1
"""The weight of the last request in a node's usual time."""
DIALS = 8
"""So many connections to one node are opened at a time: after a failover all threads come at once."""
LINEARIZABLE = "linearizable"
EVERYWHERE = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - where nodes listen, not where they are
NOWHERE = Shards(WHOLE, (b"",), (0,))


@dataclass(eq=False, slots=True)
class Member:
    """One node."""

    host: str
    port: int
    zone: str = ""
    down: bool = False
    """The cluster says that it does not answer."""
    unreachable: bool = False
    """It did not answer this client, and has not answered the guide since."""
    doubted: bool = False
    """A call has had trouble there, and the guide is to ask it."""
    under_way: int = 0
    """The connections to it that are in use."""
    took: float = 0.0
    """The seconds that a request has taken lately, seen from here."""
    takes: float = 0.0
    """The same by its own word."""
    asked: bool = False
    """It has answered since the routes were last learned."""
    door: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(DIALS))
    """A call holds this while it opens a connection."""
    _told: tuple[int, int] = (0, 0)

    @property
    def name(self) -> str:
        """host:port."""
        return f"{self.host}:{self.port}"

    @property
    def away(self) -> bool:
        """Whether other nodes are to be asked instead."""
        return self.down or self.unreachable

    def answered(self, took_s: float) -> None:
        """It has answered a request."""
        self.took += LATELY * (took_s - self.took)
        self.asked = True

    def says(self, count: int, took_us: int) -> None:
        """It has answered so many requests since it began, in so long."""
        before, took_before = self._told
        if count > before > 0:
            self.takes = (took_us - took_before) / 1e6 / (count - before)
        self._told = count, took_us


class Keyspace(NamedTuple):
    """What a keyspace promises, and where it is."""

    level: str = LINEARIZABLE
    logged: bool = False
    """Whether a log orders its writes, and so knows those that come twice."""
    shards: Shards = NOWHERE
    leaders: Mapping[int, Member] = {}
    """By group, the node that leads it."""
    holders: Mapping[int, Sequence[Member]] = {}
    """By group, the nodes that have its keys."""


UNKNOWN = Keyspace()


class ClusterTopology:
    """All nodes, and which of them does what."""

    def __init__(self, seeds: Iterable[tuple[str, int]], balancer: str, zone: str) -> None:
        if balancer not in BALANCERS:
            raise ValueError(f"unknown balancer {balancer!r}; use one of: {', '.join(BALANCERS)}")
        self.zone = zone
        self.balancer = BALANCERS[balancer](random.random)
        self.seeds = [Member(host, port) for host, port in seeds]
        """The addresses that were given. They serve where those that the nodes tell cannot be reached."""
        self.known = {member.name: member for member in self.seeds}
        self.keyspaces: dict[bytes, Keyspace] = {}
        self.default = UNKNOWN
        self.levels: set[str] = set()
        """Those of all keyspaces."""
        self.all_logged = True
        """Whether every keyspace has a log."""
        self.layout = 0
        """Grows whenever a keyspace comes, goes, or has another level or other shards."""
        self.hints = 0
        """How many signs there were that a keyspace has changed."""
        self.hints_followed = 0
        """How many of them the guide has looked into."""
        self.wanted = threading.Event()
        """Set when the guide should ask again."""
        self._choosing = threading.RLock()

    def learn(self, nodes: Sequence[Any], keyspaces: Sequence[Any]) -> None:
        """Take over the first two parts of the answer to COMITY.ROUTES."""
        before = {(member.host, member.port): member for member in self.everyone()}
        by_number: dict[int, Member] = {}
        for node, host, port, zone, up in nodes:
            if not port or str_if_bytes(host) in EVERYWHERE:
                continue  # Nobody knows where clients reach it.
            where = str_if_bytes(host), int(port)
            member = by_number[node] = before.get(where) or Member(*where)
            member.zone, member.down = str_if_bytes(zone), not up
            if not member.asked:
                member.took = 0.0  # It was slow once, and may not be any more.
            member.asked = False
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
            )
        changed = _layout(found) != _layout(self.keyspaces)
        self.known = {member.name: member for member in by_number.values()} or self.known
        self.keyspaces, self.default = found, found.get(b"default", UNKNOWN)
        self.levels = {keyspace.level for keyspace in found.values()}
        self.all_logged = all(keyspace.logged for keyspace in found.values())
        self.layout += changed

    def keyspace_of(self, key: bytes) -> Keyspace:
        """That of a key: named before its first colon where there is one of that name."""
        name, colon, _ = key.partition(b":")
        return self.keyspaces.get(name, self.default) if colon else self.default

    # -- what calls find out

    def failed(self, member: Member) -> None:
        """A node could not be reached: others are asked until it answers the guide."""
        member.unreachable = True
        self.wanted.set()

    def doubt(self, member: Member) -> None:
        """Have the guide see whether a node lives, and is part of a majority."""
        member.doubted = True
        self.wanted.set()

    def hint(self) -> None:
        """A keyspace may have changed."""
        self.hints += 1
        self.wanted.set()

    @property
    def outdated(self) -> bool:
        """Whether a keyspace may have changed since the routes were learned."""
        return self.hints != self.hints_followed

    # -- whom to ask

    def everyone(self) -> list[Member]:
        """The nodes, and then the other addresses that were given."""
        return list(dict.fromkeys([*self.known.values(), *self.seeds]))

    def should_leave(self, member: Member) -> bool:
        """Whether this node is away and another is not."""
        return member.away and not all(other.away for other in self.everyone())

    def choose(self, key: bytes = b"", among: Sequence[Member] = (), but: Member | None = None) -> Member:
        """A node that can be asked: one of these if possible, in this zone if possible, by the balancer."""
        for some in (among, self.known.values(), self.seeds):
            if there := [member for member in some if member is not but and not member.away]:
                break
        else:
            return random.choice(self.everyone()) if but is None or but.away else but
        if self.zone:
            there = [member for member in there if member.zone == self.zone] or there
        if len(there) == 1:
            return there[0]
        with self._choosing:
            return self.balancer.choose(there, key)

    def leader(self, keyspace: Keyspace, group: int, key: bytes = b"") -> Member:
        """The node that leads a group, if that can be asked; else another."""
        member = keyspace.leaders.get(group)
        if member is not None and not member.away:
            return member
        if keyspace.logged and member is not None:
            self.wanted.set()  # Another will lead soon.
        return self.choose(key, keyspace.holders.get(group, ()))

    def count(self, member: Member, connections: int) -> None:
        """So many more connections to a node are in use, or fewer."""
        with self._choosing:
            member.under_way += connections


def _layout(keyspaces: Mapping[bytes, Keyspace]) -> dict[bytes, object]:
    return {name: (each.level, each.shards.starts, each.shards.groups) for name, each in keyspaces.items()}


def place(node: str) -> tuple[str, int]:
    """Host and port of `host:port`. Raises `ValueError`."""
    host, colon, port = node.rpartition(":")
    if not colon or "]" in port:
        host, port = node, str(PORT)
    if not port.isdigit():
        raise ValueError(f"invalid node address {node!r}; use host:port")
    return host.strip("[]"), int(port)
