"""A node-local feed of key changes, for client-side caching and keyspace notifications.

The feed is not replicated state. Each node collects it while applying entries, and only if it has listeners.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import msgspec

from comity.store.engines.layout import EXPIRES_MS, VALUE, Cell
from comity.store.feed.records import StoredEvent
from comity.store.state.probe_keys import is_probe_key

Touched = dict[bytes, tuple[Cell, Cell]]
"""Maps each written key to its old and new (value, log index, expiry time) record."""

Put = Callable[[bytes, bytes, int], None]
"""Stores a string under a key, with an expiry time."""

EXPIRED = [b"COMITY.EXPIRED"]
"""The pseudo-command reported for deletions caused by expiry."""
_EXISTING: Cell = (b"", 0, 0)
SET_EVENT = "set"
"""The keyspace notification for a string that replaces a key's value."""

Event = tuple[str, str, bytes]
"""A keyspace notification: (event class as in `notify-keyspace-events`, event name, key)."""


class ExpiredCell(tuple[Any, int, int]):
    """The old record of a key that had expired when a command wrote it, but was not reclaimed yet."""

    __slots__ = ()


class Report(msgspec.Struct, array_like=True):
    """The events of commands that ran on another node, for the keys of one group; see `commands.reports`."""

    notifications: list[Event] = []
    events: list[StoredEvent] = []
    """The events for the group's replicated change feed."""


class ReportedCommands(list[bytes]):
    """Takes the place of all the commands whose events are in `report`."""

    def __init__(self, args: list[bytes], report: Report) -> None:
        super().__init__(args)
        self.report = report


def implied_change(key: bytes) -> Touched:
    """Return a change to a key that exists before and afterwards."""
    return {key: (_EXISTING, _EXISTING)}


class KeyChange(NamedTuple):
    """What a command did to one key, from which its keyspace notifications follow."""

    args: list[bytes]
    key: bytes
    before: Cell
    now: Cell

    def events(self, name: str, then: str = "") -> list[str]:
        """Return the event `name` with those that it implies, and `then` if the key still exists."""
        existed = self.before[VALUE] is not None
        if self.now[VALUE] is not None:
            then = "expire" if name == SET_EVENT and self.now[EXPIRES_MS] else then
            return [*([] if existed else ["new"]), *filter(None, (name, then))]
        only_deletes = name in (SET_EVENT, "del", "expire") or name.endswith("store")
        return [*([] if only_deletes else [name]), *(["del"] if existed and name != "rename_from" else [])]


class ChangeFeed:
    """Collects the key changes of each log entry, and notifies listeners once the entry is applied."""

    __slots__ = (
        "all_keys_changed",
        "changes_by_command",
        "current_command_changes",
        "enabled",
        "entry_command_count",
        "evicted_keys",
        "expired_keys",
        "flushes",
        "group",
        "is_held",
        "listeners",
        "locked_keys",
        "published_entry_count",
    )

    def __init__(self) -> None:
        self.enabled = False
        """Whether there are listeners. Changes are collected only while this is true."""
        self.expired_keys = self.evicted_keys = self.flushes = 0
        """The node's totals of expired keys, of evicted keys, and of times that a group was emptied by
        FLUSHALL or FLUSHDB. They are kept even without listeners.
        """
        self.listeners: list[Callable[[], None]] = []
        self.group = 0
        """The group whose changes are being published."""
        self.entry_command_count = 0
        """The number of commands in the current entry, from all nodes, or 0 between entries."""
        self.published_entry_count = 0
        """The number of entries published so far."""
        self.changes_by_command: list[tuple[list[bytes], Touched]] = []
        """Each command of the current log entry that changed keys, with its changes, in order. Nested
        commands are included.
        """
        self.locked_keys: list[bytes] = []
        """Keys to invalidate in client caches without a local write: those that a cross-shard transaction
        prepared in this entry will write (its client may get a reply first), and those changed in an external
        backend.
        """
        self.all_keys_changed = False
        """Whether any key may have changed, for example after a FLUSHALL or because changes may have been
        missed.
        """
        self.current_command_changes: Touched = {}
        """The keys written by the command that is executing."""
        self.is_held = False
        """Whether the writes of several commands are being collected as one; see `hold`."""

    def listen(self, listener: Callable[[], None], wanted: bool) -> None:
        """Add `listener` if `wanted` is true, and otherwise remove it."""
        if wanted == (listener in self.listeners):
            return
        # A listener may leave during `publish`, so the list is replaced and not changed.
        others = [each for each in self.listeners if each != listener]
        self.listeners = [*others, listener] if wanted else others
        self.enabled = bool(self.listeners)
        if not self.enabled:  # The last one may also leave before it, and a later one must not see the entry.
            self.changes_by_command, self.locked_keys, self.entry_command_count = [], [], 0

    def touch(self, key: bytes, before: Cell, now: Cell) -> None:
        """Record a write to `key`: its new record, and the one it had before the command's first
        write to it.
        """
        if is_probe_key(key):
            return
        first = self.current_command_changes.get(key)
        self.current_command_changes[key] = (before if first is None else first[0], now)

    def end_command(self, args: list[bytes]) -> None:
        """Attribute the writes since the previous command to the command `args`."""
        if self.current_command_changes and not self.is_held:
            self.changes_by_command.append((args, self.current_command_changes))
            self.current_command_changes = {}

    def hold(self) -> None:
        """Give the following commands no events of their own, until `release`."""
        self.is_held = True

    def release(self, commands: ReportedCommands) -> None:
        """Attribute the writes since `hold` to `commands`."""
        if self.enabled:
            self.changes_by_command.append((commands, self.current_command_changes))
        self.current_command_changes, self.is_held = {}, False

    def imply(self, args: list[bytes], key: bytes) -> None:
        """Record that the current command also does to an existing key what `args` would. Only this node's
        listeners hear of it, so replicated state is not affected.
        """
        if self.enabled:
            self.changes_by_command.append((args, implied_change(key)))

    def changed_keys(self) -> dict[bytes, None]:
        """Return the keys that the current entry invalidates in client-side caches."""
        return dict.fromkeys(
            [key for _, touched in self.changes_by_command for key in touched] + self.locked_keys
        )

    def put_all(
        self, put: Put, keys: Sequence[bytes], values: Sequence[bytes], expiry_times: Iterable[int]
    ) -> None:
        """Store each key with `put`, as a SET of its own."""
        for key, data, expires_ms in zip(keys, values, expiry_times, strict=False):
            put(key, data, expires_ms)
            self.end_command([b"SET", key, data])

    def on_flush(self) -> None:
        """Note that all keys of a group are being deleted."""
        self.all_keys_changed = self.enabled
        self.flushes += 1

    def on_rewind(self) -> None:
        """Discard the writes that moved expiry times back with the clock. They changed no value or TTL."""
        self.current_command_changes.clear()

    def publish(self, group: int = 0) -> None:
        """Notify listeners of the changes by the current entry of `group`, and reset. Call after the entry's
        replies were delivered.
        """
        if self.changes_by_command or self.locked_keys or self.all_keys_changed:
            self.group = group
            for listener in self.listeners:
                listener()
            self.changes_by_command, self.locked_keys = [], []
            self.all_keys_changed = False
        self.entry_command_count = 0
        self.published_entry_count += 1

    def invalidate_all(self) -> None:
        """Notify listeners that any key may have changed."""
        if self.enabled:
            self.all_keys_changed = True
            self.publish()


class Relay(ChangeFeed):
    """Takes the place of the feed `local` in a context whose replicated state follows the key changes."""

    __slots__ = ("local",)

    def __init__(self, local: ChangeFeed) -> None:
        super().__init__()
        self.enabled = True
        self.local = local

    def imply(self, args: list[bytes], key: bytes) -> None:
        self.local.imply(args, key)

    def forward_totals(self) -> None:
        """Pass on what the entry that has been applied has counted."""
        local = self.local
        if local.enabled:
            local.entry_command_count += self.entry_command_count
        self.entry_command_count = 0
        if self.expired_keys or self.evicted_keys or self.locked_keys or self.all_keys_changed:
            local.expired_keys += self.expired_keys
            local.evicted_keys += self.evicted_keys
            if local.enabled:
                local.locked_keys += self.locked_keys
                local.all_keys_changed |= self.all_keys_changed
            self.expired_keys = self.evicted_keys = 0
            self.locked_keys, self.all_keys_changed = [], False


UNWATCHED = ChangeFeed()
"""A feed that never has listeners, for state machines whose changes are not published."""
