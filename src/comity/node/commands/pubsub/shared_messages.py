"""What disposable processes tell each other through their backend: published messages, subscriber counts, the
keys on which clients are blocked, and the writes to those keys.

Every message goes to every process, so a subscription works before the others know of it. A write is reported
only for a key that another process awaits. That is just a hint, since `AwaitedKeys` also polls.

While the backend works, a publisher gets its reply once its message is stored, so a crash cannot lose that.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from comity.keyspaces import catalogue
from comity.node.clients.connection import Connection
from comity.node.clients.held_output import Hold
from comity.node.clients.manager import ClientManager
from comity.node.commands.pubsub.remote_subscribers import (
    EXPIRY_NS,
    KINDS,
    RemoteSubscribers,
    SubscriberCounts,
)
from comity.node.commands.pubsub.subscription_feed import Subscription
from comity.node.commands.shared_tracking import Changes, Prefixes, SharedTracking
from comity.node.dispatch.tracking import TrackingTable
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.processes.exchange import POLL_INTERVAL_NS, SEND_INTERVAL_NS, Exchange
from comity.node.groups.processes.outbox import Message, Outbox
from comity.node.groups.processes.rows import Process
from comity.node.groups.router import KeyRouter
from comity.node.runtime.config import HostConfig
from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import PLACE_BYTES, VALUES, Row
from comity.units import SECOND_NS

RELEASE_INTERVAL_NS = 10 * SECOND_NS
"""Keys that are no longer awaited are withdrawn only this often, because workers soon return."""
MAX_CHANGED_COUNTS = 100_000
"""If more counts wait to be sent, the whole state takes their place."""

Key = tuple[str, bytes]
"""The namespace of a database, and a key in it."""


class Batch(msgspec.Struct, omit_defaults=True):
    """The news of one process. Readers ignore unknown fields, so a later release can add some."""

    # Whether the sender has lost messages before these.
    follows_gap: bool = False
    messages: list[Message] = []
    # The `Message.mark` of those that have one, by position.
    marks: dict[int, bytes] = {}
    # Whether `counts` and `awaited` are the whole state, instead of changes.
    replaces: bool = False
    # The kind and name of a subscription, and its number of subscribers.
    counts: list[tuple[str, bytes, int]] = []
    awaited: list[Key] = []
    released: list[Key] = []
    # The keys that may have changed, and whether each may exist.
    written: list[tuple[Key, bool]] = []
    # For CLIENT TRACKING BCAST: the sender's prefixes if they are new, and its changes under them.
    prefixes: Prefixes | None = None
    changes: Changes = []


class _Interests(NamedTuple):
    """What the clients of another process wait for."""

    counts: SubscriberCounts
    keys: set[Key]


@dataclass(eq=False)
class SharedMessages:
    """The `Contents` of a process's `Exchange`."""

    context: NodeContext
    config: HostConfig
    clients: ClientManager
    router: KeyRouter
    tracking: TrackingTable
    remote: RemoteSubscribers
    subscribers: Mapping[str, Mapping[bytes, Collection[int]]]
    """This process's subscribers, by kind and name."""
    deliver: Callable[[bytes, bytes, bool, bytes], object]
    """Takes a message's fields and its mark."""
    disconnect_subscribers: Callable[[], None]
    _outbox: Outbox = field(default_factory=Outbox)
    _held: deque[tuple[int, Hold]] = field(default_factory=deque)
    """The replies that wait, each with `Outbox.added` as of its message."""
    _interests: dict[bytes, _Interests] = field(default_factory=dict)
    _changed: dict[Subscription, None] = field(default_factory=dict)
    _written: dict[Key, bool] = field(default_factory=dict)
    _announced: dict[str, set[bytes]] = field(default_factory=dict)
    """The keys that the other processes take for awaited here, by namespace."""
    _release_ns: int = 0
    _last_batch_matters: bool = False
    """Whether the loss of the last batch would be a gap."""

    def __post_init__(self) -> None:
        config = self.config
        first, _ = catalogue.CatalogueDecoder().read(config.backend_catalogue)
        keys = catalogue.find(first, catalogue.DEFAULT)
        process = Process(config.host_name, config.members[0].redis, config.version)
        self.exchange = Exchange(self.context, keys, process, self)
        self.broadcasts = SharedTracking(self.exchange, self.tracking)
        self.router.backend_key_listeners.append(self._on_keys_used)

    # -- local events

    def publish(self, publishers: Iterable[Connection], message: Message) -> None:
        """Queue a message for the other processes, if there may be any, and hold its publishers' replies."""
        exchange, outbox, held_output = self.exchange, self._outbox, self.clients.held_output
        if not exchange.may_have_readers:
            return
        outbox.add(message, self.context.now_ns)
        waits = not exchange.error and (bool(exchange.others) or outbox.is_crowded)
        exchange.hurry(0 if waits else SEND_INTERVAL_NS)
        for connection in publishers if waits else ():
            self._held.append((outbox.added, held_output.hold_later(connection)))
            if outbox.is_crowded:
                held_output.stop_commands(connection)
        if exchange.error and outbox.is_crowded:
            outbox.trim(self.context.now_ns)

    def announce(self, changed: Iterable[Subscription]) -> None:
        """Send these subscriber counts with the next batch."""
        if self.exchange.others and len(self._changed) <= MAX_CHANGED_COUNTS:
            self._changed.update(dict.fromkeys(changed))
            self.exchange.hurry(POLL_INTERVAL_NS)

    def _on_keys_used(self, space: str, written: Iterable[Row]) -> None:
        if not self.exchange.others:
            return
        awaited = [each.keys for each in self._interests.values() if each.keys]
        for row in written if awaited else ():
            key = space, row.place[PLACE_BYTES:]
            if row.place.startswith(VALUES) and any(key in each for each in awaited):
                self._written[key] = row.value is not None or self._written.get(key, False)
        self.exchange.hurry(SEND_INTERVAL_NS if self._written else POLL_INTERVAL_NS)

    def _groups(self) -> dict[str, ExternalGroup]:
        replicas = self.router.replicas.values()
        return {each.claim.name: each for each in replicas if isinstance(each, ExternalGroup)}

    # -- sending

    @property
    def has_messages(self) -> bool:
        """Whether messages are queued, or their loss is unreported."""
        return bool(self._outbox.size_bytes) or self._outbox.has_dropped

    def take_batch(self, until_ns: int, *, with_state: bool) -> bytes:
        """Return the oldest messages and all other news, or b"" if there is nothing."""
        outbox, subscribers = self._outbox, self.subscribers
        replaces = with_state or len(self._changed) > MAX_CHANGED_COUNTS
        written = [*self._written.items()]
        batch = Batch(outbox.has_dropped, outbox.take(until_ns), replaces=replaces, written=written)
        if replaces:
            self._changed = {(kind, name): None for kind, names in subscribers.items() for name in names}
            self._announced = {}
        batch.counts = [(kind, name, len(subscribers[kind].get(name, ()))) for kind, name in self._changed]
        self._add_awaited_keys(batch)
        batch.prefixes = self.broadcasts.take_prefixes(with_state=replaces)
        batch.changes = self.broadcasts.take_changes()
        self._changed, self._written, outbox.has_dropped = {}, {}, False
        batch.marks = {position: each.mark for position, each in enumerate(batch.messages) if each.mark}
        self._last_batch_matters = batch.follows_gap or bool(batch.messages)
        return b"" if batch == Batch() else msgspec.msgpack.encode(batch)

    def _add_awaited_keys(self, batch: Batch) -> None:
        if releases := self.context.now_ns >= self._release_ns:
            self._release_ns = self.context.now_ns + RELEASE_INTERVAL_NS
        for space, group in self._groups().items():
            keys, announced = group.awaited.keys, self._announced.setdefault(space, set())
            if added := keys - announced:
                batch.awaited += [(space, key) for key in sorted(added)]
                announced |= added
            if releases:
                batch.released += [(space, key) for key in sorted(announced - keys)]
                announced &= keys

    def discard(self, until_ns: int) -> None:
        """Forget the messages that were published up to a time, and all other news."""
        while self._outbox.take(until_ns):
            pass
        self._changed, self._written, self._outbox.has_dropped = {}, {}, False

    def drop_messages(self) -> bool:
        """Drop the queued messages, and return whether the next batch will report a gap."""
        self._outbox.drop_all()
        return self._outbox.has_dropped

    def on_batches_undone(self) -> None:
        """Tell the other processes of the gap."""
        self._outbox.has_dropped = True

    def on_batch_lost(self) -> None:
        """Tell the other processes of the gap, if the batch had messages."""
        self._outbox.has_dropped |= self._last_batch_matters

    # -- receiving

    @property
    def is_listening(self) -> bool:
        """Whether this process has subscribers or BCAST clients, or has had blocked clients of late."""
        return (
            any(self.subscribers.values()) or any(self._announced.values()) or bool(self.tracking.by_prefix)
        )

    def on_batch(self, sender: bytes, batch: bytes) -> None:
        """Deliver another process's messages, wake clients, and record its interests."""
        try:
            news = msgspec.msgpack.decode(batch, type=Batch)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            self.on_gap(f"their rows are damaged: {error}")
            return
        if news.follows_gap:
            self.on_gap("another process could not store them in time, or the backend has lost them")
        # A subscriber that catches up from its last message must not get one from beyond a gap.
        for position, message in enumerate(() if self.exchange.has_unreported_gap else news.messages):
            self.deliver(*message, news.marks.get(position, b""))
        self.broadcasts.on_batch(sender, news.prefixes, news.changes)
        groups = self._groups() if news.written else {}
        for (space, key), exists in news.written:
            if (group := groups.get(space)) is not None:
                group.awaited.record(key, exists)
                self.context.dirty_groups[group.key] = None
        if news.replaces or sender not in self._interests:
            self._interests[sender] = _Interests(SubscriberCounts(incarnation=0), set())
        counts, keys = self._interests[sender]
        for kind, name, count in news.counts:
            if kind in KINDS:
                counts.set(kind, name, count)
        keys.difference_update(news.released)
        keys.update(news.awaited)
        self._written.update(dict.fromkeys(news.awaited, True))  # A write may have overtaken this batch.

    def on_gap(self, reason: str) -> None:
        """Disconnect the subscribers, which is how a Redis client learns that it has missed messages."""
        self.broadcasts.flush()
        if any(self.subscribers.values()):
            self.context.log_event("messages missed", reason=reason)
            self.disconnect_subscribers()

    def on_round_ended(self) -> None:
        """Count the subscribers of the processes that are alive, and let publishers continue."""
        exchange, others = self.exchange, self.exchange.others
        self.broadcasts.on_round_ended()
        self._interests = {name: each for name, each in self._interests.items() if name in others}
        alive = [name for name in self._interests if exchange.silent_ns(others[name]) < EXPIRY_NS]
        self.remote.set_processes([self._interests[name].counts for name in alive])
        if exchange.error:
            self._outbox.trim(self.context.now_ns)
        stored = 0 if exchange.is_sending else self._outbox.removed
        while self._held and (exchange.error or exchange.has_ended or self._held[0][0] <= stored):
            self.clients.held_output.release(self._held.popleft()[1])
