"""Maps keys and commands to the groups that serve them: local replicas, or proxies to other nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property

from comity.keyspaces.options import AnyProtocol
from comity.node.clients.command_info import READ, CommandInfo
from comity.node.groups.base import (
    PROXY_KEY_BIT,
    ActiveGroup,
    GroupHandle,
    MigratingGroup,
    RemoteGroup,
    UnavailableGroup,
)
from comity.node.groups.local import ByzantineReplicaBase, LogReplicaBase, Replica
from comity.node.runtime.context import NodeContext
from comity.store.command_table import keys_of
from comity.store.scan import LISTING_COMMANDS, keyspace_of

PLACEHOLDER_NUMBERS = (0xFFFF_FFFE, 0xFFFF_FFFD, 0xFFFF_FFFC)
"""Group numbers that no real group can have."""
CROSSSLOT_ERROR = (
    "CROSSSLOT Keys in request don't belong to the same keyspace or shard: nothing was done; use "
    "one keyspace and a hash tag, as in o:{7}a and o:{7}b"
)
LOADING_ERROR = "LOADING this node has not loaded the list of keyspaces yet"


class KeyRouter:
    """The registry of this node's groups, and the current owner of each key."""

    def __init__(self, context: NodeContext, protocol: AnyProtocol) -> None:
        """Create a router without groups. `protocol` is that of the metadata group."""
        unknown, several, held = PLACEHOLDER_NUMBERS
        self.unknown_placeholder: GroupHandle = UnavailableGroup(context, unknown, "?", protocol)
        """The placeholder for keys whose keyspace this node does not know yet."""
        self.unknown_placeholder.close(LOADING_ERROR)
        self.multi_group_placeholder: GroupHandle = UnavailableGroup(context, several, "?", protocol)
        """The placeholder for commands whose keys are in several groups."""
        self.multi_group_placeholder.close(CROSSSLOT_ERROR)
        self.migrating_placeholder: GroupHandle = MigratingGroup(context, held, "?", protocol)
        """The placeholder for keys that are frozen for a migration."""
        self.replicas: dict[int, Replica] = {}
        """The local replicas, by group number."""
        self.unsupported: dict[int, str] = {}
        """An error message for each group whose protocol is not installed on this node."""
        self.proxies: dict[int, RemoteGroup] = {}
        """Proxies that forward commands to other nodes' replicas, by group number. A proxied group may also
        have a local replica that does not serve clients.
        """
        self.retired_proxies: dict[int, RemoteGroup] = {}
        """Former proxies that still have requests in flight, although a local replica serves the
        group now.
        """
        self.by_name: dict[bytes, Replica | RemoteGroup] = {}
        """The replica or proxy that serves each group for this node's clients, by group name."""
        self.owners: dict[bytes, GroupHandle] = {}
        """The group, or the sharded set of groups, that owns the keys of each keyspace other than `default`,
        by keyspace name.
        """
        self.byzantine_replicas: dict[bytes, ByzantineReplicaBase] = {}
        """The local replicas of Byzantine keyspaces, by name. A signed charter defines each, and the metadata
        group has no authority over them.
        """
        self.default_owner: GroupHandle = self.unknown_placeholder
        """The owner of the `default` keyspace."""
        self.sole_owner: GroupHandle | None = None
        """The group that owns all keys, if there is just one. Routing then need not look at keys."""
        self.migration_sources: Collection[int] = ()
        """The groups that may still store keys that a migration has given to other groups."""
        self.ready = False
        self._uncreated_keyspaces: Collection[bytes] = ()

    @cached_property
    def default(self) -> LogReplicaBase:
        """The replica of the metadata group. It also stores the keys that belong to no other keyspace, unless
        they have been migrated. The value is cached, so it stays available when the node serves only
        Byzantine keyspaces.
        """
        replica = self.replicas[0]
        assert replica.has_log
        return replica

    def add_replica(self, group: Replica) -> None:
        """Register a local replica, and make it the handle for its name."""
        self.replicas[group.number] = group
        self.by_name[group.name.encode()] = group
        if not group.number:
            self.default_owner = self.default

    def set_owners(
        self, places: dict[bytes, GroupHandle], rest: GroupHandle, ready: bool, missing: Collection[bytes]
    ) -> bool:
        """Update the owners of keys, and return whether they or `ready` have changed.

        `places` has the owner of each named keyspace, and `rest` owns `default`. `ready` is true once the
        catalogue is up to date. `missing` names the configured keyspaces that have not been created yet.
        """
        same = (places, rest, ready) == (self.owners, self.default_owner, self.ready)
        self.owners, self.default_owner = places, rest
        self.ready, self._uncreated_keyspaces = ready, missing
        whole = rest.shard_for(b"") is rest and not (places or missing or rest.frozen)
        self.sole_owner = rest if ready and whole else None
        return not same

    def keep_only_byzantine(self) -> None:
        """Forget all replicas except those of Byzantine keyspaces."""
        self.replicas.clear()
        self.replicas.update({group.number: group for group in self.byzantine_replicas.values()})

    def transfer_leaderships(self) -> None:
        """Transfer the leadership of every group that this node leads, where that is possible."""
        for log in self.log_replicas():
            log.transfer_leadership()

    # -- lookups

    def log_replicas(self) -> list[LogReplicaBase]:
        """Return the local replicas of all log-replicated groups."""
        return [replica for replica in self.replicas.values() if replica.has_log]

    def active_groups(self) -> tuple[ActiveGroup, ...]:
        """Return all replicas and proxies, including former proxies that still have requests in flight."""
        return (*self.replicas.values(), *self.proxies.values(), *self.retired_proxies.values())

    def by_schedule_key(self, key: int) -> ActiveGroup | None:
        """Return the replica or proxy with this scheduling key, or None if it has been removed."""
        if key < PROXY_KEY_BIT:
            return self.replicas.get(key)
        return self.proxies.get(key - PROXY_KEY_BIT) or self.retired_proxies.get(key - PROXY_KEY_BIT)

    def handles_of(self, number: int) -> list[Replica | RemoteGroup]:
        """Return the replica and the proxies that this node has for one group."""
        found = (self.replicas.get(number), self.proxies.get(number), self.retired_proxies.get(number))
        return [group for group in found if group is not None]

    def serving_handle(self, number: int) -> GroupHandle:
        """Return the handle that serves a group for this node's clients, or the `unknown` placeholder."""
        return self.proxies.get(number) or self.replicas.get(number) or self.unknown_placeholder

    def route_key(self, key: bytes) -> GroupHandle:
        """Return the group that owns a key.

        The text before the first colon selects the keyspace. If there is no such keyspace, the key is in
        `default`.
        """
        name, colon, _ = key.partition(b":")
        if colon:
            found = self.owners.get(name)
            if found is not None:
                return found.shard_for(key)
            if not self.ready or name in self._uncreated_keyspaces:
                return self.unknown_placeholder
        return self.default_owner.shard_for(key)

    def route_command(self, route: CommandInfo, args: list[bytes]) -> GroupHandle:
        """Return the group that owns all keys of a command, or a placeholder if there is no such group."""
        if self.sole_owner is not None:
            return self.sole_owner
        if route.single_key:
            # OBJECT HELP has no key, unlike the other subcommands of OBJECT.
            return (
                self.route_key(args[route.first_key])
                if len(args) > route.first_key
                else self.default_owner.shard_for(b"")
            )
        if not route.first_key:
            return (
                self.common_group(self.groups_covered(route, args))
                if route.all_shards
                else self.default_owner.shard_for(b"")
            )
        if route.is_range_command:
            return self.common_group([group for group, _, _ in self.split_range(args[1], args[2])])
        return self.common_group([self.route_key(key) for key in keys_of(route.command, args)])

    def key_size(self, key: bytes) -> int:
        """Return the approximate size of a key in bytes, or 0 if this node does not store the key."""
        return self.route_key(key).key_size(key)

    def split_range(self, start: bytes, end: bytes) -> Sequence[tuple[GroupHandle, bytes, bytes]]:
        """Split a key range in the keyspace of `start` by owner, and return (group, start, end) for each
        part.
        """
        name, colon, _ = start.partition(b":")
        if colon and name not in self.owners and (not self.ready or name in self._uncreated_keyspaces):
            return self.unknown_placeholder.split_range(start, end)
        return (self.owners.get(name, self.default_owner) if colon else self.default_owner).split_range(
            start, end
        )

    def route_in_transaction(self, route: CommandInfo, args: list[bytes]) -> GroupHandle:
        """Return the group for a command inside a transaction. There, a command without keys, such as DBSIZE,
        covers only the `default` keyspace, unless its pattern names another.
        """
        if route.all_shards and (route.name not in LISTING_COMMANDS or keyspace_of(args) is None):
            return self.common_group(self.default_owner.groups)
        return self.route_command(route, args)

    def groups_covered(self, route: CommandInfo, args: list[bytes]) -> Sequence[GroupHandle]:
        """Return the groups that a command without a key covers.

        A listing whose pattern names a keyspace covers that keyspace. Other reads cover all keyspaces. Writes
        such as FLUSHALL cover only `default`, because applications use them to empty a cache.
        """
        name = keyspace_of(args) if route.name in LISTING_COMMANDS else None
        if name is None:
            return self.groups() if route.kind == READ else self.default_owner.groups
        if name not in self.owners and (not self.ready or name in self._uncreated_keyspaces):
            return (self.unknown_placeholder,)
        return self.owners.get(name, self.default_owner).groups

    def groups(self) -> Sequence[GroupHandle]:
        """Return all groups that own keys."""
        if not self.ready:
            return (self.unknown_placeholder,)
        return [group for place in (self.default_owner, *self.owners.values()) for group in place.groups]

    def owner_by_schedule_key(self, key: int) -> GroupHandle:
        """Return the group with this scheduling key if it still owns keys, else the `unknown` placeholder."""
        found = self.by_schedule_key(key)
        return found if found is not None and found in self.groups() else self.unknown_placeholder

    def common_group(self, found: Iterable[GroupHandle]) -> GroupHandle:
        """Return the one group that all handles in `found` belong to. If the placeholder for migrating keys
        is among them, return that. Otherwise, if they differ, return the placeholder for multi-group
        commands.

        If `found` is empty, return the shard of `default` that owns the empty key.
        """
        different = {group.number: group for group in found}
        if self.migrating_placeholder.number in different:
            return self.migrating_placeholder
        if len(different) > 1:
            return self.multi_group_placeholder
        return different.popitem()[1] if different else self.default_owner.shard_for(b"")
