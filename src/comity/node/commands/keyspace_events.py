"""Sends keyspace notifications for the locally applied writes to this node's subscribers.

Every replica applies every write, but few nodes have a subscriber for its notifications. A node collects the
changes of keys only while one of its subscriptions could match a notification's channel.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from comity.node.commands.remote_subscribers import PATTERN, SHARD_CHANNEL
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.dynamic_config import ALL_EVENT_CLASSES
from comity.store.compat.glob import may_match_prefix
from comity.store.machine.notifications import events_of

_PREFIXES = {"K": b"__keyspace@", "E": b"__keyevent@"}
"""The start of the channels that each of these letters of `notify-keyspace-events` turns on."""


@dataclass(eq=False)
class KeyspaceEvents:
    """The publisher of one node's keyspace notifications."""

    context: NodeContext
    router: KeyRouter
    deliver: Callable[[bytes, bytes, bytes], object]
    """Sends a notification to this node's subscribers, given its channel, its message and its key."""
    has_subscribers: Callable[[bytes], bool]
    """Returns whether this node has a subscriber of a channel."""

    def __post_init__(self) -> None:
        self._subscriptions = dict.fromkeys(_PREFIXES, 0)
        """For each of `_PREFIXES`, the number of subscribed channels and patterns that may start with it."""
        self._wanted: set[str] = set()
        """The letters of `notify-keyspace-events`, with K and E only if they may have subscribers."""
        self.context.settings.watch(self._configure)

    def count_subscription(self, kind: str, name: bytes, change: int) -> None:
        """Record that a channel or pattern has got its first subscriber (1), or has lost its last (-1)."""
        may_start_with = may_match_prefix if kind == PATTERN else bytes.startswith
        for letter, prefix in _PREFIXES.items():
            if kind != SHARD_CHANNEL and may_start_with(name, prefix):
                self._subscriptions[letter] += change
                self._configure()

    def _configure(self) -> None:
        chosen = self.context.settings.text("notify-keyspace-events")
        unheard = {letter for letter, count in self._subscriptions.items() if not count}
        self._wanted = {*chosen, *(ALL_EVENT_CLASSES if "A" in chosen else "")} - unheard
        self.context.changes.listen(self._send, wanted=not self._wanted.isdisjoint(_PREFIXES))

    def _send(self) -> None:
        """Send the notifications of the log entry that has just been applied."""
        wanted, changes = self._wanted, self.context.changes
        database = self.router.database_of(changes.group)
        by_key, event_channels = "K" in wanted, dict[str, bytes]()
        for args, touched in changes.changes_by_command:
            for kind, event, key in events_of(args, touched):
                if kind not in wanted:
                    continue
                if by_key:
                    self.deliver(b"__keyspace@%d__:%b" % (database, key), event.encode(), key)
                if (channel := event_channels.get(event)) is None:
                    channel = b"__keyevent@%d__:%b" % (database, event.encode())
                    is_heard = "E" in wanted and self.has_subscribers(channel)
                    channel = event_channels[event] = channel if is_heard else b""
                if channel:
                    self.deliver(channel, key, key)
