"""Turns the key changes of each log entry into the events of the group's replicated change feed.

The recorder takes the place of the node's `ChangeFeed` in the context of a group whose feed is on, so other
groups pay nothing for it. It forwards everything to the node's, whose listeners never affect what is
recorded.

Events are replicated state, and their names come from `Command.event`. So a change to such a name needs a new
cluster format.
"""

from collections.abc import Iterable, Sequence
from itertools import islice, repeat

from comity.store.command_table import INTERNAL, TABLE, find
from comity.store.commands.migration import DELETE_MIGRATED, IMPORT_PART
from comity.store.commands.patches import PATCH
from comity.store.commands.transfers import ARRIVE, PLACEHOLDER_EVENT
from comity.store.engines.layout import ABSENT, EXPIRES_MS, VALUE
from comity.store.feed.records import (
    FLUSH_EVENT,
    MAX_ENTRY_VALUE_BYTES,
    MAX_VALUE_BYTES,
    NO_TYPE,
    FeedSettings,
    FeedState,
    StoredEvent,
)
from comity.store.old_formats import WITH_FEED_DIGESTS
from comity.store.state.change_feed import (
    EXPIRED,
    ChangeFeed,
    KeyChange,
    Put,
    Relay,
    ReportedCommands,
    Touched,
)
from comity.store.state.context import CommandContext
from comity.store.state.probe_keys import SUFFIX
from comity.store.types.registry import TYPES

_SET, _STRING = b"set", b"string"
_EVENT_VALUES = {each.kind.number: each.event_value for each in TYPES if each.kind and each.event_value}
_REWOUND = [b"COMITY.REWOUND"]
"""The pseudo-command that moves expiry times back together with the clock."""
_PART_COMMANDS = frozenset({IMPORT_PART, PATCH, ARRIVE})
"""A transaction that spans shards writes a large value with a series of these."""
_FIXED_NAMES = {
    spelling: entry.event.encode()
    for name, entry in TABLE.items()
    if isinstance(entry.event, str)
    for spelling in (name, name.lower())
}
"""A shortcut for `_name_of`: the names that depend only on the command, provided that the key exists."""


class Recorder(Relay):
    """Records the changes in `context` under its current settings, and passes them on to `local`."""

    __slots__ = ("_context", "_events", "_is_paused", "_last_part", "_value_room", "next_settings")

    def __init__(self, context: CommandContext, local: ChangeFeed) -> None:
        super().__init__(local)
        self._context = context
        self._events: list[StoredEvent] = []
        self._value_room = MAX_ENTRY_VALUE_BYTES
        self._last_part: tuple[bytes, int] | None = None
        """The key of the transaction's latest part of a value, and the number of events after it."""
        self.next_settings: FeedSettings | None = None
        """The settings that the current entry has brought. The next entry needs a new recorder."""
        self._is_paused = self._is_feed_paused()

    def _is_feed_paused(self) -> bool:
        return self._context.feed.settings.state is FeedState.PAUSED

    def configure(self, settings: FeedSettings) -> None:
        """Adopt settings at the end of the current entry, unless they are outdated."""
        if settings.version >= (self.next_settings or self._context.feed.settings).version:
            self.next_settings = settings

    def end_command(self, args: list[bytes]) -> None:
        if self.is_held:
            return
        if touched := self.current_command_changes:
            self.current_command_changes = {}
            if self.local.enabled:
                self.local.changes_by_command.append((args, touched))
            if args[0] in _PART_COMMANDS:
                self._record_part(args, touched)
            elif args[0] != DELETE_MIGRATED:
                self._record(args, touched)
        else:
            self._last_part = None  # This may be the end of the transaction.

    def release(self, commands: ReportedCommands) -> None:
        touched, self.current_command_changes = self.current_command_changes, {}
        self.is_held, self._last_part = False, None
        if self.local.enabled:
            self.local.changes_by_command.append((commands, touched))
        if self._is_paused:
            return
        for key, (before, _) in touched.items():
            if 0 < before[EXPIRES_MS] <= self._context.now_ms:
                self._events.append((b"expired", key, NO_TYPE, 0, None))
        for event in commands.report.events:
            size = len(event[4] or b"")
            self._events.append(event if size <= self._value_room else (*event[:4], None))
            self._value_room -= size if size <= self._value_room else 0

    def _record_part(self, args: list[bytes], touched: Touched) -> None:
        """Record a part of a value in place of the previous part, because together they are one change."""
        events, count = self._events, len(self._events)
        self._record(args, touched)
        if len(events) > count and args[0] == ARRIVE and args[5] == PLACEHOLDER_EVENT:
            events.pop()  # No client has written this value; see `create_briefly`.
        elif len(events) > count:
            if self._last_part == (args[1], count):
                del events[count - 1]
            self._last_part = args[1], len(events)

    def put_all(
        self, put: Put, keys: Sequence[bytes], values: Sequence[bytes], expiry_times: Iterable[int]
    ) -> None:
        """Execute the SETs, and record them all at once where each is known to give one plain event."""
        context = self._context
        times, sizes = [*islice(expiry_times, len(keys))], [*map(len, values)]
        size = sum(sizes)
        if (
            self.local.enabled
            or self._is_paused
            or len(keys) != len(values)
            or size > self._value_room
            or (size > MAX_VALUE_BYTES and max(sizes) > MAX_VALUE_BYTES)
            or context.has_expired_data()
            or (any(times) and min(times) <= context.now_ms)
            or SUFFIX in b"".join(keys)
        ):
            super().put_all(put, keys, values, times)
            return
        self.enabled = False
        try:
            for key, data, expires_ms in zip(keys, values, times, strict=True):
                put(key, data, expires_ms)
        finally:
            self.enabled = True
        self._value_room -= size
        self._events += zip(repeat(_SET), keys, repeat(_STRING), times, values)

    def on_flush(self) -> None:
        self.local.on_flush()
        if not (self._is_paused or self.is_held):
            self._events.append(FLUSH_EVENT)

    def on_rewind(self) -> None:
        touched, self.current_command_changes = self.current_command_changes, {}
        self._record(_REWOUND, touched)
        self._context.feed.on_rewind(self._context.index, self._context.now_ms)

    def _record(self, args: list[bytes], touched: Touched) -> None:
        if self._is_paused:
            return
        events, now_ms = self._events, self._context.now_ms
        fixed_name = _FIXED_NAMES.get(args[0])
        for key, (before, now) in touched.items():
            if 0 < before[EXPIRES_MS] <= now_ms:
                events.append((b"expired", key, NO_TYPE, 0, None))
                before = ABSENT  # noqa: PLW2901 - the command found no key
            data = now[VALUE]
            if data is None and before[VALUE] is None:
                continue
            op = (
                fixed_name if fixed_name and data is not None else _name_of(KeyChange(args, key, before, now))
            )
            if data is None:
                events.append((op, key, NO_TYPE, now[EXPIRES_MS], None))
            elif data.__class__ is not bytes:
                value_of = _EVENT_VALUES.get(data.kind.number)
                if value := value_of(data, min(MAX_VALUE_BYTES, self._value_room)) if value_of else None:
                    self._value_room -= len(value)
                events.append((op, key, data.kind.name, now[EXPIRES_MS], value))
            elif len(data) > MAX_VALUE_BYTES or len(data) > self._value_room:
                events.append((op, key, _STRING, now[EXPIRES_MS], None))
            else:
                self._value_room -= len(data)
                events.append((op, key, _STRING, now[EXPIRES_MS], data))

    def end_entry(self) -> bool:
        """Store the events of the entry that has been applied, adopt its settings, and trim. Return whether
        there were events or settings.
        """
        context, feed, added_bytes = self._context, self._context.feed, 0
        has_digests = context.format >= WITH_FEED_DIGESTS
        if self._events:
            added_bytes = feed.append(context.index, context.now_ms, self._events, has_digests)
            self._events, self._value_room, self._last_part = [], MAX_ENTRY_VALUE_BYTES, None
            context.generated_bytes += added_bytes  # The node flushes by it, and a short entry can add much.
        if (settings := self.next_settings) is not None:
            feed.configure(settings, context.index, context.now_ms, has_digests)
        feed.trim(context.now_ms, added_bytes)
        self.forward_totals()
        return added_bytes > 0 or settings is not None

    def next_expiry_ms(self, keys_due_ms: int | None) -> int | None:
        """Return when the group needs its next log entry, given the first expiry time of a key or field."""
        context = self._context
        if keys_due_ms is not None and context.feed.settings.state is not FeedState.RECORDING:
            # No entry would reclaim the key. Reads still need the clock to advance, for the later ones.
            keys_due_ms = max(keys_due_ms, context.now_ms + 1)
        trim_ms = context.feed.next_trim_ms()
        return trim_ms if keys_due_ms is None else min(keys_due_ms, trim_ms or keys_due_ms)


def _name_of(change: KeyChange) -> bytes:
    """Return the main keyspace notification of a change. A command that has none gives its own name."""
    args = change.args
    if args is EXPIRED:
        return b"hexpired"  # A key that has expired as a whole does not get here.
    if args is _REWOUND:
        return b"hexpire" if change.before[EXPIRES_MS] == change.now[EXPIRES_MS] else b"expire"
    entry = find(args[0]) or INTERNAL[args[0].upper()]
    names = change.events(entry.event) if isinstance(entry.event, str) else entry.event(change)
    name = next((each for each in names if each and each != "new"), "")
    return name.encode("latin-1") or (b"restore" if "internal" in entry.flags else entry.name.lower())
