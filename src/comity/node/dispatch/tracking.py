"""Clients that keep what they have read, and are told when it changes: CLIENT TRACKING.

Whoever reads from its own memory must not miss a change. So they are told after each entry of a log that is
applied here, before any answer from a newer state; and where something may have been missed (a snapshot took
the place of the state, this node lost its leader, keyspaces moved), that all they have is void. Of keyspaces
whose changes this node does not see, what was read is void at once.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from comity.formats import resp
from comity.node.clients.connection import Connection, Tracking
from comity.node.clients.manager import ClientManager
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.store.change_feed import EXPIRED
from comity.store.command_table import arity_fits, find, keys_of, nested_command

MANY = 1000
"""So many keys are not named one by one when all at once have to be forgotten."""
CHANNEL = b"__redis__:invalidate"
"""Where a client that speaks RESP2 hears of it, for another one."""


@dataclass(eq=False)
class TrackingTable:
    """What the clients of one node have read, and keep."""

    context: NodeContext
    clients: ClientManager
    directory: KeyRouter
    readers: OrderedDict[bytes, dict[int, Tracking]] = field(default_factory=OrderedDict)
    """key -> who has read it since it has last changed; some may have ended that since."""
    tracked: dict[int, Connection] = field(default_factory=dict)
    """All who want to be told of anything."""
    _own: dict[int, int] = field(default_factory=dict)
    """How many commands of one entry of a log came from a connection."""
    _entry: int = -1
    """Which one that is."""

    def __post_init__(self) -> None:
        self.context.settings.watch(self._bound)

    # -- who

    def follow(self, connection: Connection, tracking: Tracking) -> None:
        """Tell a client of changes from now on."""
        if connection.tracking is None:
            connection.tracking = tracking
        else:  # What it has read is known under the old one.
            for name in tracking.__struct_fields__:
                setattr(connection.tracking, name, getattr(tracking, name))
        connection.partings.add(self.part)
        self.tracked[connection.number] = connection
        self.context.changes.listen(self._changed, wanted=True)

    def part(self, connection: Connection) -> None:
        """A client keeps nothing any more."""
        if self.tracked.pop(connection.number, None) is None:
            return
        connection.tracking = None
        if not self.tracked:
            self.readers.clear()
            self.context.changes.listen(self._changed, wanted=False)

    # -- what they have

    def answered(self, connection: Connection, commands: Sequence[list[bytes]], writes: int = 0) -> None:
        """A client that tracks has got answers to these commands; so many may have changed something."""
        changes, tracking = self.context.changes, connection.tracking
        if changes.commands:  # An entry is being applied.
            if changes.entry != self._entry:
                self._entry, self._own = changes.entry, {}
            self._own[connection.number] = self._own.get(connection.number, 0) + writes
        if tracking is None:
            return
        said, tracking.said = tracking.said, None  # Of the first one only.
        if tracking.reading:
            keys, tracking.reading = tracking.reading, set()
            self._read(connection, tracking, keys, said)
        for args in commands:
            self._read(connection, tracking, keys_read(args), said)
            said = None

    def _read(
        self, connection: Connection, tracking: Tracking, keys: Collection[bytes], said: bool | None
    ) -> None:
        """A client has read these keys. said: what it has said of it with CLIENT CACHING."""
        if not keys:
            return
        seen = self.directory.serving(connection.served).observes_changes
        if not seen:
            self._tell(tracking, list(keys))
        elif not tracking.prefixes and (tracking.only != "optin" if said is None else said):
            for key in keys:
                self.readers.setdefault(key, {})[connection.number] = tracking
            if len(self.readers) > self._most:
                self._bound()

    def _bound(self) -> None:
        """Forget who has read what, where that is too much to know: they are told that it has changed."""
        self._most = self.context.settings.number("tracking-table-max-keys") or 1 << 62
        if len(self.readers) > self._most + MANY:
            self._void()
        while len(self.readers) > self._most:
            key, readers = self.readers.popitem(last=False)
            for tracking in readers.values():
                self._tell(tracking, [key])

    # -- telling

    def _changed(self) -> None:
        """An entry of a log was applied, or something was missed."""
        changes = self.context.changes
        own = self._own if changes.entry == self._entry else {}
        if changes.emptied:
            self._void()
            return
        alone = {number for number, count in own.items() if count == changes.commands}
        keys = dict.fromkeys([key for _, touched in changes.done for key in touched] + changes.locked)
        expired = {key for args, touched in changes.done if args is EXPIRED for key in touched}
        for key in keys:
            for number, tracking in self.readers.pop(key, {}).items():
                if tracking.noloop and number in alone and key not in expired:
                    self.readers.setdefault(key, {})[number] = tracking
                else:
                    self._tell(tracking, [key])
        for tracking in self._all():
            told = expired if tracking.noloop and tracking.number in alone else keys
            for prefix in tracking.prefixes:
                if found := [key for key in told if key.startswith(prefix) and self._may_know(tracking, key)]:
                    self._tell(tracking, found)

    def _may_know(self, tracking: Tracking, key: bytes) -> bool:
        """Whether who wants to hear of all keys may know of this one."""
        connection = self.tracked[tracking.number]
        return not connection.restricted or (
            connection.rights is not None and connection.rights.allows_key(key)
        )

    def _void(self) -> None:
        """Nobody keeps anything any more."""
        self.readers.clear()
        for tracking in self._all():
            self._tell(tracking, None)

    def prefixes(self) -> set[bytes]:
        """All that somebody wants to hear of."""
        return {prefix for tracking in self._all() for prefix in tracking.prefixes}

    def _all(self) -> list[Tracking]:
        return [each.tracking for each in self.tracked.values() if each.tracking is not None]

    def _tell(self, tracking: Tracking, keys: list[bytes] | None) -> None:
        """These keys have changed, for None: all may have."""
        connection = self.tracked.get(tracking.number)
        if connection is None or connection.tracking is not tracking or keys == []:
            return
        target = self.clients.connections.get(tracking.redirect or tracking.number)
        if target is None or target.closing:
            if tracking.redirect:
                tracking.broken = True
                if connection.protocol == 3:
                    parts = [resp.bulk(b"tracking-redir-broken"), resp.integer(tracking.redirect)]
                    self.clients.tell(connection, resp.push(parts))
            return
        names = resp.null(target.protocol) if keys is None else resp.array([resp.bulk(key) for key in keys])
        if target.protocol == 3:
            self.clients.tell(target, resp.push([resp.bulk(b"invalidate"), names]))
        elif target.listens and target is not connection:
            self.clients.tell(target, resp.array([resp.bulk(b"message"), resp.bulk(CHANNEL), names]))


def keys_read(args: list[bytes]) -> list[bytes]:
    """The keys that a command only reads."""
    args = nested_command(args) or args
    command = find(args[0])
    if command is None or not arity_fits(command, len(args)):
        return []
    reads = "readonly" in command.flags and "script" not in command.flags
    return keys_of(command, args) if reads else []
