"""Maps keys and commands to the groups that serve them: local replicas, or proxies to other nodes."""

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
    """The registry of this node's groups, and the current owner of each key."""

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
        """The local replicas, by group number."""
        self.lacking: dict[int, str] = {}
        """An error message for each group whose protocol is not installed on this node."""
        self.remotes: dict[int, RemoteGroup] = {}
        """The proxies, by group number. The node may also have a replica of such a group that does not serve
        clients.
        """
        self.departing: dict[int, RemoteGroup] = {}
        """Former proxies that still have requests in flight, although a local replica serves the
        group now.
        """
        self.by_name: dict[bytes, Replica | RemoteGroup] = {}
        """The replica or proxy that serves each group for this node's clients, by group name."""
        self.places: dict[bytes, GroupHandle] = {}
        """The owner of each keyspace other than `default`, by keyspace name."""
        self.chartered: dict[bytes, ByzantineReplicaBase] = {}
        """The Byzantine keyspaces, by name. The metadata group has no authority over them."""
        self.rest: GroupHandle = self.unknown
        """The owner of the `default` keyspace."""
        self.only: GroupHandle | None = None
        """The group that owns all keys, if there is just one. Routing then need not look at keys."""
        self.leaving: Collection[int] = ()
        """The groups that may still store keys that a migration has given to other groups."""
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
        """Register a local replica, and make it the handle for its name."""
        self.replicas[served.number] = served
        self.by_name[served.name.encode()] = served
        if not served.number:
            self.rest = self.default

    def changed(
        self, places: dict[bytes, GroupHandle], rest: GroupHandle, ready: bool, missing: Collection[bytes]
    ) -> bool:
        """Update the owners of keys, and return whether they have changed.

        `ready` is true once the catalogue is up to date. `missing` names the configured keyspaces that have
        not been created yet.
        """
        same = (places, rest, ready) == (self.places, self.rest, self.ready)
        self.places, self.rest = places, rest
        self.ready, self._missing = ready, missing
        whole = rest.of(b"") is rest and not (places or missing or rest.sealed)
        self.only = rest if ready and whole else None
        return not same

    def retreat(self) -> None:
        """Forget all replicas except those of Byzantine keyspaces."""
        self.replicas.clear()
        self.replicas.update({served.number: served for served in self.chartered.values()})

    def hand_over(self) -> None:
        """Transfer the leadership of every group that this node leads, where that is possible."""
        for log in self.logs():
            log.hand_over()

    # -- lookups

    def logs(self) -> list[LogReplicaBase]:
        """Return the local replicas of all log-replicated groups."""
        return [replica for replica in self.replicas.values() if replica.logged]

    def everyone(self) -> tuple[ActiveGroup, ...]:
        """Return all replicas and proxies, including former proxies that still have requests in flight."""
        return (*self.replicas.values(), *self.remotes.values(), *self.departing.values())

    def planned(self, key: int) -> ActiveGroup | None:
        """Return the replica or proxy with this scheduling key, or None if it has been removed."""
        if key < REMOTE:
            return self.replicas.get(key)
        return self.remotes.get(key - REMOTE) or self.departing.get(key - REMOTE)

    def known_as(self, number: int) -> list[Replica | RemoteGroup]:
        """Return the replica and the proxies that this node has for one group."""
        found = (self.replicas.get(number), self.remotes.get(number), self.departing.get(number))
        return [served for served in found if served is not None]

    def serving(self, number: int) -> GroupHandle:
        """Return the handle that serves a group for this node's clients, or the `unknown` placeholder."""
        return self.remotes.get(number) or self.replicas.get(number) or self.unknown

    def of_key(self, key: bytes) -> GroupHandle:
        """Return the group that owns a key.

        The text before the first colon selects the keyspace. If there is no such keyspace, the key is in
        `default`.
        """
        name, colon, _ = key.partition(b":")
        if colon:
            found = self.places.get(name)
            if found is not None:
                return found.of(key)
            if not self.ready or name in self._missing:
                return self.unknown
        return self.rest.of(key)

    def of_command(self, route: CommandInfo, args: list[bytes]) -> GroupHandle:
        """Return the group that owns all keys of a command, or a placeholder if there is no such group."""
        if self.only is not None:
            return self.only
        if route.only_first:
            # OBJECT HELP has no key, unlike the other subcommands of OBJECT.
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
        """Split a key range in the keyspace of `start` by owner, and return (group, start, end) for each
        part.
        """
        name, colon, _ = start.partition(b":")
        if colon and name not in self.places and (not self.ready or name in self._missing):
            return self.unknown.between(start, end)
        return (self.places.get(name, self.rest) if colon else self.rest).between(start, end)

    def within(self, route: CommandInfo, args: list[bytes]) -> GroupHandle:
        """Route a command inside a transaction, where a command on all keys covers only the `default`
        keyspace.
        """
        if route.everywhere and (route.name not in LISTING or keyspace_of(args) is None):
            return self.of_all(self.rest.groups)
        return self.of_command(route, args)

    def about(self, route: CommandInfo, args: list[bytes]) -> Sequence[GroupHandle]:
        """Return the groups that a command without a key covers.

        A listing whose pattern names a keyspace covers that keyspace. Other reads cover all keyspaces. Writes
        such as FLUSHALL cover only `default`, because applications use them to empty a cache.
        """
        name = keyspace_of(args) if route.name in LISTING else None
        if name is None:
            return self.groups() if route.kind == READ else self.rest.groups
        if name not in self.places and (not self.ready or name in self._missing):
            return (self.unknown,)
        return self.places.get(name, self.rest).groups

    def groups(self) -> Sequence[GroupHandle]:
        """Return all groups that own keys."""
        if not self.ready:
            return (self.unknown,)
        return [group for place in (self.rest, *self.places.values()) for group in place.groups]

    def part_of_all(self, key: int) -> GroupHandle:
        """Return the group with this scheduling key if it still owns keys, else the `unknown` placeholder."""
        found = self.planned(key)
        return found if found is not None and found in self.groups() else self.unknown

    def of_all(self, found: Iterable[GroupHandle]) -> GroupHandle:
        """Return the common group of `found`, or the `held` or `several` placeholder.

        If `found` is empty, return the first shard of `default`.
        """
        different = {served.number: served for served in found}
        if self.held.number in different:
            return self.held
        if len(different) > 1:
            return self.several
        return different.popitem()[1] if different else self.rest.of(b"")
