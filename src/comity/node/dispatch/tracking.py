"""CLIENT TRACKING: invalidation messages for client-side caches.

A caching client must not miss a change, so it is notified after each log entry is applied here, before any
reply from a newer state. If changes may have been missed (a snapshot was installed, the leader was lost, a
replica does not keep up, or keyspaces moved), its whole cache is invalidated. Keys in groups whose changes
this node cannot observe are invalidated as soon as they are read. A BCAST client may read them on other
connections, so its cache is flushed every second instead; see `commands.broadcast_coverage`.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from dataclasses import dataclass, field

from comity.formats import resp
from comity.node.clients.client_state import Tracking
from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.dispatch.expiring_reads import ExpiringReads
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.interruptions import Interruption
from comity.replica import LINEARIZABLE
from comity.security.visibility import may_see_key
from comity.store.command_table import arity_fits, find, keys_of, nested_command
from comity.store.state.change_feed import EXPIRED
from comity.store.state.prefix_map import PrefixMap

MAX_EVICTED_KEYS = 1000
"""If more keys than this must be evicted at once, all caches are flushed instead."""
CHANNEL = b"__redis__:invalidate"
"""The Pub/Sub channel on which a RESP2 connection receives redirected invalidations."""


@dataclass(eq=False)
class TrackingTable:
    """The keys that the clients of one node may have cached."""

    context: NodeContext
    clients: ClientManager
    router: KeyRouter
    readers_by_key: OrderedDict[bytes, dict[int, Tracking]] = field(default_factory=OrderedDict)
    """The clients that read each key since it last changed. Some may have turned tracking off since."""
    tracking_connections: dict[int, Connection] = field(default_factory=dict)
    """The connections with tracking on, by ID."""
    read_count: int = 0
    """The total number of clients in `readers_by_key`."""
    by_prefix: PrefixMap[dict[int, Tracking]] = field(default_factory=PrefixMap)
    """The clients that follow each BCAST prefix, by connection number."""
    _writes_by_connection: dict[int, int] = field(default_factory=dict)
    """For NOLOOP, the number of writes that each connection has in the log entry being applied."""
    _counted_entry: int = -1
    """The log entry for which the connections' writes were last counted."""

    def __post_init__(self) -> None:
        self._expiring = ExpiringReads(self.readers_by_key)
        self.context.settings.watch(self._enforce_limit)

    # -- turning tracking on and off

    def enable(self, connection: Connection, tracking: Tracking) -> None:
        """Turn tracking on for a connection, or update its options. An update keeps its prefixes."""
        if connection.subscriber.tracking is None:
            connection.subscriber.tracking = tracking
        else:  # Update in place, because `readers_by_key` refers to the existing object.
            for name in tracking.__struct_fields__:
                setattr(connection.subscriber.tracking, name, getattr(tracking, name))
        for prefix in tracking.prefixes:
            self.by_prefix.setdefault(prefix, {})[connection.number] = connection.subscriber.tracking
        connection.call_on_close(self.disable)
        self.tracking_connections[connection.number] = connection
        self.context.changes.listen(self._on_change, wanted=True)
        self.context.interruptions.listen(self)
        self.router.listen_to_backends(self.on_backend_change, wanted=bool(self.by_prefix))

    def disable(self, connection: Connection) -> None:
        """Turn tracking off for a connection."""
        if self.tracking_connections.pop(connection.number, None) is None:
            return
        for prefix in connection.subscriber.tracking.prefixes if connection.subscriber.tracking else ():
            del self.by_prefix[prefix][connection.number]
            if not self.by_prefix[prefix]:
                del self.by_prefix[prefix]
        connection.subscriber.tracking = None
        self.router.listen_to_backends(self.on_backend_change, wanted=bool(self.by_prefix))
        if not self.tracking_connections:
            self._invalidate_all()
            self.context.changes.listen(self._on_change, wanted=False)

    def prefixes(self) -> tuple[bytes, ...]:
        """Return the BCAST prefixes of all clients, in order."""
        return tuple(sorted({prefix for each in self._active_trackings() for prefix in each.prefixes}))

    # -- recording reads

    def on_reply(self, connection: Connection, commands: Sequence[list[bytes]], writes: int = 0) -> None:
        """Record the keys that a tracking client's answered commands have read. `writes` is how many of the
        commands went through the log.
        """
        changes, tracking = self.context.changes, connection.subscriber.tracking
        if changes.entry_command_count:  # An entry is being applied.
            if changes.published_entry_count != self._counted_entry:
                self._counted_entry, self._writes_by_connection = changes.published_entry_count, {}
            self._writes_by_connection[connection.number] = (
                self._writes_by_connection.get(connection.number, 0) + writes
            )
        if tracking is None:
            return
        caching, tracking.caching = (
            tracking.caching,
            None,
        )  # CLIENT CACHING applies to the first command only.
        if tracking.script_reads:
            keys, tracking.script_reads = sorted(tracking.script_reads), set()
            self._track(connection, tracking, keys, caching)
        for args in commands:
            self._track(connection, tracking, keys_read(args), caching)
            caching = None
        tracking.has_stale_reply = False
        for key in self._expiring.take_due(self.context.wall_ms):
            self._evict(key)

    def _track(
        self, connection: Connection, tracking: Tracking, keys: Collection[bytes], caching: bool | None
    ) -> None:
        """Track the keys that a client has read. `caching` is its CLIENT CACHING choice, if it made one."""
        if not keys:
            return
        group = self.router.serving_handle(connection.group_id)
        if not group.observes_changes or tracking.has_stale_reply:
            self._invalidate(tracking, list(keys))
        elif not tracking.prefixes and (tracking.mode != "optin" if caching is None else caching):
            for key in keys:
                self._add_reader(key, tracking)
            if (
                isinstance(group, LogReplicaBase)
                and (connection.session.level or group.level) != LINEARIZABLE
            ):
                for key in keys:
                    self._expiring.add(group.machine.context, key)
            if len(self.readers_by_key) > self._max_keys:
                self._enforce_limit()

    def _add_reader(self, key: bytes, tracking: Tracking) -> None:
        readers = self.readers_by_key.setdefault(key, {})
        self.read_count += tracking.number not in readers
        readers[tracking.number] = tracking

    def _enforce_limit(self) -> None:
        """Evict and invalidate the oldest keys until the table fits `tracking-table-max-keys`."""
        self._max_keys = self.context.settings.number("tracking-table-max-keys") or 1 << 62
        if len(self.readers_by_key) > self._max_keys + MAX_EVICTED_KEYS:
            self._invalidate_all()
        while len(self.readers_by_key) > self._max_keys:
            self._evict(next(iter(self.readers_by_key)))

    def _evict(self, key: bytes) -> None:
        readers = self.readers_by_key.pop(key, {})
        self.read_count -= len(readers)
        for tracking in readers.values():
            self._invalidate(tracking, [key])

    # -- invalidation

    def _on_change(self) -> None:
        """Send the invalidations for an applied log entry, or flush all caches if changes were missed."""
        changes = self.context.changes
        own = self._writes_by_connection if changes.published_entry_count == self._counted_entry else {}
        if changes.all_keys_changed:
            self._invalidate_all()
            return
        # NOLOOP can skip a client only if every command of the entry was its own.
        alone = {number for number, count in own.items() if count == changes.entry_command_count}
        keys = changes.changed_keys()
        expired = dict.fromkeys(
            key for args, touched in changes.changes_by_command if args is EXPIRED for key in touched
        )
        for key in keys:
            for number, tracking in self.readers_by_key.pop(key, {}).items():
                self.read_count -= 1
                if tracking.noloop and number in alone and key not in expired:
                    self._add_reader(key, tracking)
                else:
                    self._invalidate(tracking, [key])
        if self.by_prefix:
            self._broadcast(self.router.database_of(changes.group), keys, expired, alone)

    def on_remote_change(self, database: int, keys: list[bytes] | None) -> None:
        """Tell the BCAST clients of changes in a group without a local replica. None stands for all keys."""
        if keys is not None:
            self._broadcast(database, keys, (), ())
        else:
            self.flush_prefixes(lambda _: True)

    def on_backend_change(self, group: int, keys: list[bytes] | None) -> None:
        """Tell the BCAST clients of changes to a group in an external backend. None stands for all keys."""
        if keys is not None:
            self.on_remote_change(self.router.database_of(group), keys)
        else:
            self.flush_groups({group})

    def flush_groups(self, groups: Set[int]) -> None:
        """Flush the caches of the BCAST clients with a prefix that can match a key of one of these groups."""
        tables = [self.router.tables[each] for each in sorted(set(map(self.router.database_of, groups)))]
        self.flush_prefixes(
            lambda prefix: any(each.number in groups for at in tables for each in at.groups_of_prefix(prefix))
        )

    def flush_prefixes(self, is_affected: Callable[[bytes], bool]) -> None:
        """Flush the caches of the BCAST clients that have an affected prefix."""
        for tracking in self._active_trackings():
            if any(map(is_affected, tracking.prefixes)):
                self._invalidate(tracking, None)

    def _broadcast(
        self, database: int, keys: Iterable[bytes], expired: Collection[bytes], alone: Collection[int]
    ) -> None:
        """Send each BCAST client one invalidation for each of its prefixes that has changed keys. The clients
        in `alone` have made all changes except the expiries.
        """
        keys_by_prefix: dict[bytes, list[bytes]] = {}
        for key in keys:
            for prefix in self.by_prefix.prefixes_of(key):
                keys_by_prefix.setdefault(prefix, []).append(key)
        for prefix, changed in sorted(keys_by_prefix.items()):
            for number, tracking in self.by_prefix[prefix].items():
                is_own = tracking.noloop and number in alone
                found = filter(expired.__contains__, changed) if is_own else changed
                self._invalidate(tracking, [key for key in found if self._may_see(tracking, database, key)])

    def awaited_groups(self) -> Iterable[int]:
        """Return all groups if any client tracks keys, because the table does not record their groups."""
        return [group.number for group in self.router.groups()] if self.tracking_connections else ()

    def on_interruption(self, group: int, cause: Interruption) -> None:
        """Flush the caches that a replica no longer keeps current. `_on_change` covers skipped changes."""
        if cause is Interruption.UNAVAILABLE:
            self._invalidate_all()

    def _may_see(self, tracking: Tracking, database: int, key: bytes) -> bool:
        """Return whether a client's ACL allows it to see a key that matches one of its BCAST prefixes."""
        connection = self.tracking_connections[tracking.number]
        return not connection.login.needs_acl_check or may_see_key(
            connection.login.permissions, key, database
        )

    def _invalidate_all(self) -> None:
        """Invalidate every client's whole cache."""
        self.readers_by_key.clear()
        self._expiring = ExpiringReads(self.readers_by_key)
        self.read_count = 0
        for tracking in self._active_trackings():
            self._invalidate(tracking, None)

    def _active_trackings(self) -> list[Tracking]:
        """Return the tracking state of each connection that has tracking on."""
        return [
            each.subscriber.tracking
            for each in self.tracking_connections.values()
            if each.subscriber.tracking is not None
        ]

    def _invalidate(self, tracking: Tracking, keys: list[bytes] | None) -> None:
        """Send an invalidation for `keys`, or for all keys if it is None."""
        connection = self.tracking_connections.get(tracking.number)
        if connection is None or connection.subscriber.tracking is not tracking or keys == []:
            return
        target = self.clients.connections.get(tracking.redirect_number or tracking.number)
        if target is None or target.closing:
            if tracking.redirect:
                tracking.redirect_broken = True
                if connection.protocol == 3:
                    parts = [resp.bulk(b"tracking-redir-broken"), resp.integer(tracking.redirect)]
                    self.clients.push(connection, resp.push(parts))
            return
        if self.clients.held_pushes.is_holding:
            keys = None  # An invalidation cannot wait, but the user may have lost the right to these names.
        names = resp.null(target.protocol) if keys is None else resp.array([resp.bulk(key) for key in keys])
        if target.protocol == 3:
            self.clients.push(target, resp.push([resp.bulk(b"invalidate"), names]))
        # A connection redirects to itself only because it was written for RESP2, and waits for messages.
        subscriptions = target.subscriber.subscriptions
        wants_message = target.protocol == 2 or (target is connection and ("", CHANNEL) in subscriptions)
        if wants_message and subscriptions and tracking.redirect:
            frame = resp.push if target.protocol == 3 else resp.array
            self.clients.push(target, frame([resp.bulk(b"message"), resp.bulk(CHANNEL), names]))


def keys_read(args: list[bytes]) -> list[bytes]:
    """Return the keys of a read-only command, or [] for any other command."""
    args = nested_command(args) or args
    command = find(args[0])
    if command is None or not arity_fits(command, len(args)):
        return []
    reads = "readonly" in command.flags and "script" not in command.flags
    return keys_of(command, args) if reads else []


def track_reads(connection: Connection, commands: Iterable[list[bytes]]) -> None:
    """If a client has tracking on, note the keys that commands inside its transaction or script read."""
    if connection.subscriber.tracking is not None:
        connection.subscriber.tracking.script_reads.update(
            key for args in commands for key in keys_read(args)
        )
