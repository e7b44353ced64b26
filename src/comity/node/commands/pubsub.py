"""Pub/Sub (SUBSCRIBE, PUBLISH and related commands) and keyspace notifications.

The publisher's node broadcasts each message, and every node delivers it to its current subscribers: at most
once, and in order for each publisher. Messages are not stored, so a disconnected client or node misses them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from comity.formats import resp
from comity.node.clients.connection import CommandGroup, Connection
from comity.node.dispatch.local import Commands, Handler, always
from comity.node.groups.peers import Peers
from comity.node.runtime import messages
from comity.node.runtime.dynamic_config import EVENTS
from comity.node.runtime.timers import TimerId
from comity.store.errors import CommandError
from comity.store.glob import matcher
from comity.store.notifications import events_of

Listeners = dict[bytes, dict[int, Connection]]
"""The subscribers of each channel or pattern, by connection number."""

ONLY_THESE = (
    b"-ERR Can't execute '%b': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in "
    b"this context\r\n"
)
CHANNEL_BYTES = 4096
TOO_LONG = b"-ERR a channel name can have at most %d bytes\r\n" % CHANNEL_BYTES
MOST_CHANNELS = 10_000
"""The maximum number of subscriptions of one connection."""


@dataclass(eq=False)
class PubSub(Commands):
    """The subscriptions of this node's clients, and the delivery of messages to them."""

    peers: Peers
    own: Callable[[CommandGroup], None]
    """Runs a command that the node answers itself."""
    channels: Listeners = field(default_factory=dict)
    patterns: Listeners = field(default_factory=dict)
    sharded: Listeners = field(default_factory=dict)
    heard: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The incarnation and sequence number of the last message from each peer, for deduplication."""
    _matchers: dict[bytes, Callable[[bytes], object | None]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {
            "publish": self._publish,
            "spublish": self._publish,
            "pubsub|channels": self._channels,
            "pubsub|shardchannels": self._channels,
            "pubsub|numsub": self._numsub,
            "pubsub|shardnumsub": self._numsub,
            "pubsub|numpat": always(lambda: resp.integer(len(self.patterns))),
        }
        for kind, listeners in (("", self.channels), ("p", self.patterns), ("s", self.sharded)):
            self.handlers[f"{kind}subscribe"] = self._listener(kind, listeners)
            self.handlers[f"{kind}unsubscribe"] = self._leaver(kind, listeners)
        self.context.settings.watch(self._configure)

    def take(self, run: CommandGroup) -> None:
        """Handle a command from a subscribed RESP2 client.

        Only a few commands are allowed, because RESP2 cannot distinguish messages from replies.
        """
        connection, name = run.connection, run.route.name
        if "in_subscribe" not in run.route.command.flags:
            self.clients.answer(connection, ONLY_THESE % name.encode())
        elif name == "ping":
            said = run.commands[0][1] if len(run.commands[0]) > 1 else b""
            self.clients.answer(connection, resp.array([resp.bulk(b"pong"), resp.bulk(said)]))
        else:
            self.own(run)

    # -- subscriptions

    def _listener(self, kind: str, listeners: Listeners) -> Handler:
        def listen(connection: Connection, args: list[bytes]) -> bytes | None:
            if len(connection.listens) + len(args) > MOST_CHANNELS:
                return resp.error(f"ERR a connection can subscribe to at most {MOST_CHANNELS} channels")
            if max(map(len, args[1:])) > CHANNEL_BYTES:
                return TOO_LONG
            if listeners is self.patterns:
                for pattern in args[1:]:  # `matcher` raises if a pattern is too long.
                    self._matchers[pattern] = matcher(pattern)
            connection.partings.add(self.part)
            self.context.timers.invalidate(TimerId.SENTINEL)  # It runs only while there are subscribers.
            count, told = self._count(connection, listeners), []
            for channel in args[1:]:
                count += (kind, channel) not in connection.listens
                listeners.setdefault(channel, {})[connection.number] = connection
                connection.listens[kind, channel] = listeners
                told.append(_told(connection, args[0], resp.bulk(channel), count))
            return self._confirmed(connection, b"".join(told))

        return listen

    def _leaver(self, kind: str, listeners: Listeners) -> Handler:
        def leave(connection: Connection, args: list[bytes]) -> bytes | None:
            held = [channel for of, channel in connection.listens if of == kind]
            count, told = self._count(connection, listeners), []
            for channel in args[1:] or held:
                count -= self._leave(connection, kind, listeners, channel)
                told.append(_told(connection, args[0], resp.bulk(channel), count))
            none = _told(connection, args[0], resp.null(connection.protocol), count)
            return self._confirmed(connection, b"".join(told) or none)

        return leave

    def _confirmed(self, connection: Connection, told: bytes) -> bytes | None:
        """Return a subscription confirmation as the reply, or push it if CLIENT REPLY suppresses replies."""
        if not connection.silent:
            return told
        connection.silent -= 1
        self.clients.tell(connection, told)
        return None

    def _count(self, connection: Connection, listeners: Listeners) -> int:
        """Return a connection's number of subscriptions. Shard channels are counted separately from
        the rest.
        """
        apart = listeners is self.sharded
        return sum([(held is self.sharded) == apart for held in connection.listens.values()])

    def _leave(self, connection: Connection, kind: str, listeners: Listeners, channel: bytes) -> bool:
        """Remove one subscription, and return whether it existed."""
        if connection.listens.pop((kind, channel), None) is None:
            return False
        del listeners[channel][connection.number]
        if not listeners[channel]:
            del listeners[channel]
            if listeners is self.patterns:
                del self._matchers[channel]
        return True

    def part(self, connection: Connection) -> None:
        """Remove all subscriptions of a connection."""
        for (kind, channel), listeners in list(connection.listens.items()):
            self._leave(connection, kind, listeners, channel)

    # -- messages

    def _publish(self, connection: Connection, args: list[bytes]) -> bytes:
        """Broadcast a message to all nodes, and reply with the number of receivers on this node."""
        if len(args[1]) > CHANNEL_BYTES:
            return TOO_LONG
        sharded = args[0].upper() == b"SPUBLISH"
        context = self.context
        publication = messages.encode(
            messages.Publication(args[1], args[2], sharded, context.incarnation, context.request())
        )
        for peer in self.peers.up:
            self.context.send(peer, 0, messages.KIND_PUBLICATION, publication)
        return resp.integer(self.deliver(args[1], args[2], sharded, connection))

    def on_publication(self, peer: int, number: int, said: messages.Publication) -> None:
        """Deliver a message that was published on another node."""
        if self._is_new(peer, said):
            self.deliver(said.channel, said.message, said.sharded)

    def _is_new(self, peer: int, said: messages.Publication) -> bool:
        """Record a peer's message number, and return False if the message is a duplicate or out of order."""
        if (said.incarnation, said.number) <= self.heard.get(peer, (0, 0)):
            return False
        self.heard[peer] = said.incarnation, said.number
        return True

    def deliver(
        self, channel: bytes, message: bytes, sharded: bool = False, publisher: Connection | None = None
    ) -> int:
        """Send a message to this node's subscribers, and return the number of deliveries."""
        listeners = self.sharded if sharded else self.channels
        said = [resp.bulk(b"smessage" if sharded else b"message"), resp.bulk(channel), resp.bulk(message)]
        count = self._tell(listeners.get(channel, {}).values(), said, publisher)
        if not sharded:
            for pattern, found in self.patterns.items():
                if self._matches(pattern, channel):
                    count += self._tell(
                        found.values(), [resp.bulk(b"pmessage"), resp.bulk(pattern), *said[1:]], publisher
                    )
        return count

    def _matches(self, pattern: bytes, channel: bytes) -> bool:
        try:
            return bool(self._matchers[pattern](channel))
        except CommandError:  # The match exceeded its work limit.
            return False

    def _tell(
        self, connections: Collection[Connection], parts: list[bytes], publisher: Connection | None
    ) -> int:
        encoded = {2: resp.array(parts), 3: resp.push(parts)}
        for connection in connections:
            if connection is publisher:
                connection.behind.append(encoded[connection.protocol])
            else:
                self.clients.tell(connection, encoded[connection.protocol])
        return len(connections)

    def _notify(self) -> None:
        """Send keyspace notifications for the locally applied writes to this node's subscribers."""
        chosen = self.context.settings.text("notify-keyspace-events")
        wanted = set(chosen) | set(EVENTS if "A" in chosen else "")
        for args, touched in self.context.changes.done:
            for kind, event, key in events_of(args, touched):
                if kind in wanted:
                    if "K" in wanted:
                        self.deliver(b"__keyspace@0__:%b" % key, event.encode(), sharded=False)
                    if "E" in wanted:
                        self.deliver(b"__keyevent@0__:%b" % event.encode(), key, sharded=False)

    def _configure(self) -> None:
        chosen = set(self.context.settings.text("notify-keyspace-events"))
        self.context.changes.listen(self._notify, wanted=bool(chosen & {"K", "E"}))

    # -- PUBSUB

    def _held(self, args: list[bytes]) -> Listeners:
        return self.sharded if args[1].upper().startswith(b"SHARD") else self.channels

    def _channels(self, connection: Connection, args: list[bytes]) -> bytes:
        matches, rights = matcher(args[2] if len(args) > 2 else b"*"), connection.rights
        return resp.array(
            [
                resp.bulk(channel)
                for channel in self._held(args)
                if matches(channel) and (rights is None or rights.allows_channel(channel, as_written=False))
            ]
        )

    def _numsub(self, connection: Connection, args: list[bytes]) -> bytes:
        held = self._held(args)
        pairs = [(resp.bulk(channel), resp.integer(len(held.get(channel, {})))) for channel in args[2:]]
        return resp.array([part for pair in pairs for part in pair])


def _told(connection: Connection, name: bytes, channel: bytes, count: int) -> bytes:
    """Encode the confirmation of a subscribe or unsubscribe, with the resulting subscription count."""
    parts = [resp.bulk(name.lower()), channel, resp.integer(count)]
    return resp.push(parts) if connection.protocol == 3 else resp.array(parts)
