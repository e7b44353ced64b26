"""Which keyspace a key belongs to, and who serves it: a replica on this node, or other nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property

from comity.keyspaces.options import AnyProtocol
from comity.node.clients.command_info import READ, CommandInfo
from comity.node.groups.base import (
    REMOTE,
    ActiveGroup,
    GroupHandle,
    MigratingGroup,
    RemoteGroup,
    UnavailableGroup,
)
from comity.node.groups.local import ByzantineReplicaBase, LogReplicaBase, Replica
from comity.node.runtime.context import NodeContext
from comity.store.command_table import keys_of
from comity.store.scan import LISTING, keyspace_of

PLACEHOLDER_NUMBERS = (0xFFFF_FFFE, 0xFFFF_FFFD, 0xFFFF_FFFC)
"""Group numbers that no real group can have."""
SEVERAL = (
    "CROSSSLOT Keys in request don't belong to the same keyspace or shard: nothing was done; use "
    "one keyspace and a hash tag, as in o:{7}a and o:{7}b"
)
STARTING = "LOADING this node has not loaded the list of keyspaces yet"


class KeyRouter:
    """All groups that one node knows, and who has which keys."""

    def __init__(self, context: NodeContext, protocol: AnyProtocol) -> None:
        """Create a router without groups. `protocol` is that of the metadata group."""
        unknown, several, held = PLACEHOLDER_NUMBERS
        self.unknown: GroupHandle = UnavailableGroup(context, unknown, "?", protocol)
        """The placeholder for keys whose keyspace this node does not know yet."""
        self.unknown.close(STARTING)
        self.several: GroupHandle = UnavailableGroup(context, several, "?", protocol)
        """The placeholder for commands whose keys are in several groups."""
        self.several.close(SEVERAL)
        self.held: GroupHandle = MigratingGroup(context, held, "?", protocol)
        """The placeholder for keys that are frozen for a migration."""
        self.replicas: dict[int, Replica] = {}
        """Groups that this node holds a replica of, by number."""
        self.lacking: dict[int, str] = {}
        """Groups whose protocol this node does not have, each with a sentence that says so."""
        self.remotes: dict[int, RemoteGroup] = {}
        """Groups that other nodes serve, by number. This node may still hold a replica from before."""
        self.departing: dict[int, RemoteGroup] = {}
        """Groups that are served here again, and whose commands from before other nodes still answer."""
        self.by_name: dict[bytes, Replica | RemoteGroup] = {}
        """The replica, or the other nodes, that serve a group for this node's clients."""
        self.places: dict[bytes, GroupHandle] = {}
        """Who has the keys of each keyspace beside `default`."""
        self.chartered: dict[bytes, ByzantineReplicaBase] = {}
        """Keyspaces in which the control group has no say, by name."""
        self.rest: GroupHandle = self.unknown
        """Who has those of `default`."""
        self.only: GroupHandle | None = None
        """Who has all keys, where that is one group: then nobody has to look at keys."""
        self.leaving: Collection[int] = ()
        """Groups that may still hold keys which others have now."""
        self.ready = False
        self._missing: Collection[bytes] = ()

    @cached_property
    def default(self) -> LogReplicaBase:
        """The replica of the metadata group. It also stores the keys that belong to no other keyspace, unless
        they have been migrated. The value is cached, so it remains available after `retreat`."""
        replica = self.replicas[0]
        assert replica.logged
        return replica

    def hold(self, served: Replica) -> None:
        """Begin to hold a replica, and let it serve this node's clients."""
        self.replicas[served.number] = served
        self.by_name[served.name.encode()] = served
        if not served.number:
            self.rest = self.default

    def changed(
        self, places: dict[bytes, GroupHandle], rest: GroupHandle, ready: bool, missing: Collection[bytes]
    ) -> bool:
        """Others may have keys now; whether they do. places, rest: who. ready: whether this node knows all
        there are; missing: names of keyspaces that are yet to be created."""
        same = (places, rest, ready) == (self.places, self.rest, self.ready)
        self.places, self.rest = places, rest
        self.ready, self._missing = ready, missing
        whole = rest.of(b"") is rest and not (places or missing or rest.sealed)
        self.only = rest if ready and whole else None
        return not same

    def retreat(self) -> None:
        """Run chartered keyspaces, and no others."""
        self.replicas.clear()
        self.replicas.update({served.number: served for served in self.chartered.values()})

    def hand_over(self) -> None:
        """Give leadership of every group to whoever can take it."""
        for log in self.logs():
            log.hand_over()

    # -- who serves what

    def logs(self) -> list[LogReplicaBase]:
        """Return the local replicas of all log-replicated groups."""
        return [replica for replica in self.replicas.values() if replica.logged]

    def everyone(self) -> tuple[ActiveGroup, ...]:
        """Everything that this node's clients may wait for."""
        return (*self.replicas.values(), *self.remotes.values(), *self.departing.values())

    def planned(self, key: int) -> ActiveGroup | None:
        """The group that turns and deadlines are planned for under this key; None where it is gone."""
        if key < REMOTE:
            return self.replicas.get(key)
        return self.remotes.get(key - REMOTE) or self.departing.get(key - REMOTE)

    def known_as(self, number: int) -> list[Replica | RemoteGroup]:
        """All that may be waited for in a group."""
        found = (self.replicas.get(number), self.remotes.get(number), self.departing.get(number))
        return [served for served in found if served is not None]

    def serving(self, number: int) -> GroupHandle:
        """The group with this number, as it serves this node's clients."""
        return self.remotes.get(number) or self.replicas.get(number) or self.unknown

    def of_key(self, key: bytes) -> GroupHandle:
        """Who has a key: it is of the keyspace named before its first colon where there is one, else of the
        default."""
        name, colon, _ = key.partition(b":")
        if colon:
            found = self.places.get(name)
            if found is not None:
                return found.of(key)
            if not self.ready or name in self._missing:
                return self.unknown
        return self.rest.of(key)

    def of_command(self, route: CommandInfo, args: list[bytes]) -> GroupHandle:
        """Who has all keys of a command."""
        if self.only is not None:
            return self.only
        if route.only_first:
            # Of OBJECT, only its HELP has none.
            return self.of_key(args[route.first_key]) if len(args) > route.first_key else self.rest.of(b"")
        if not route.first_key:
            return self.of_all(self.about(route, args)) if route.everywhere else self.rest.of(b"")
        if route.ranged:
            return self.of_all([served for served, _, _ in self.between(args[1], args[2])])
        return self.of_all([self.of_key(key) for key in keys_of(route.command, args)])

    def key_size(self, key: bytes) -> int:
        """Return the approximate size of a key in bytes, or 0 if this node does not store the key."""
        return self.of_key(key).weight(key)

    def between(self, start: bytes, end: bytes) -> Sequence[tuple[GroupHandle, bytes, bytes]]:
        """(who, from where, up to where) of the keys from one up to another, in the keyspace of the first."""
        name, colon, _ = start.partition(b":")
        if colon and name not in self.places and (not self.ready or name in self._missing):
            return self.unknown.between(start, end)
        return (self.places.get(name, self.rest) if colon else self.rest).between(start, end)

    def within(self, route: CommandInfo, args: list[bytes]) -> GroupHandle:
        """Who has all keys of a command of a transaction: there one about all keys is about `default`."""
        if route.everywhere and (route.name not in LISTING or keyspace_of(args) is None):
            return self.of_all(self.rest.groups)
        return self.of_command(route, args)

    def about(self, route: CommandInfo, args: list[bytes]) -> Sequence[GroupHandle]:
        """The groups that a command without a key concerns: those of the keyspace that its pattern names, or
        all. What deletes all keys deletes those of `default`: applications do that to empty a cache."""
        name = keyspace_of(args) if route.name in LISTING else None
        if name is None:
            return self.groups() if route.kind == READ else self.rest.groups
        if name not in self.places and (not self.ready or name in self._missing):
            return (self.unknown,)
        return self.places.get(name, self.rest).groups

    def groups(self) -> Sequence[GroupHandle]:
        """Everybody who has keys."""
        if not self.ready:
            return (self.unknown,)
        return [group for place in (self.rest, *self.places.values()) for group in place.groups]

    def part_of_all(self, key: int) -> GroupHandle:
        """The group that is planned for under this key, where it has keys still."""
        found = self.planned(key)
        return found if found is not None and found in self.groups() else self.unknown

    def of_all(self, found: Iterable[GroupHandle]) -> GroupHandle:
        """The one of these that are all the same, the default for none."""
        different = {served.number: served for served in found}
        if self.held.number in different:
            return self.held
        if len(different) > 1:
            return self.several
        return different.popitem()[1] if different else self.rest.of(b"")
