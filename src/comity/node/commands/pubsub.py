"""Messages on channels: SUBSCRIBE, PUBLISH and the like; and notifications of what happens to keys.

Who publishes sends the message to every node, and each passes it on to its own clients: once, in the order
in which one client has published, to whoever listens then. Nothing is kept, so a client that was away, or a
node, has missed what was said meanwhile.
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
"""Channel or pattern -> who listens, by the number of the connection."""

ONLY_THESE = (
    b"-ERR Can't execute '%b': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in "
    b"this context\r\n"
)
CHANNEL_BYTES = 4096
TOO_LONG = b"-ERR a channel name can have at most %d bytes\r\n" % CHANNEL_BYTES
MOST_CHANNELS = 10_000
"""Of one connection."""


@dataclass(eq=False)
class PubSub(Commands):
    """The channels that clients of this node listen to."""

    peers: Peers
    own: Callable[[CommandGroup], None]
    """Carries out what this node answers itself."""
    channels: Listeners = field(default_factory=dict)
    patterns: Listeners = field(default_factory=dict)
    sharded: Listeners = field(default_factory=dict)
    heard: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Peer -> (its incarnation, the number of its last message)."""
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
        """A command of a client that listens, and speaks RESP2: there its messages look like answers."""
        connection, name = run.connection, run.route.name
        if "in_subscribe" not in run.route.command.flags:
            self.clients.answer(connection, ONLY_THESE % name.encode())
        elif name == "ping":
            said = run.commands[0][1] if len(run.commands[0]) > 1 else b""
            self.clients.answer(connection, resp.array([resp.bulk(b"pong"), resp.bulk(said)]))
        else:
            self.own(run)

    # -- who listens

    def _listener(self, kind: str, listeners: Listeners) -> Handler:
        def listen(connection: Connection, args: list[bytes]) -> bytes | None:
            if len(connection.listens) + len(args) > MOST_CHANNELS:
                return resp.error(f"ERR a connection can subscribe to at most {MOST_CHANNELS} channels")
            if max(map(len, args[1:])) > CHANNEL_BYTES:
                return TOO_LONG
            if listeners is self.patterns:
                for pattern in args[1:]:  # Raises where one is too long.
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
        """The answer; it comes also to who wants no answers, for it is a message as well."""
        if not connection.silent:
            return told
        connection.silent -= 1
        self.clients.tell(connection, told)
        return None

    def _count(self, connection: Connection, listeners: Listeners) -> int:
        """How many channels and patterns a client listens to; sharded channels are counted apart."""
        apart = listeners is self.sharded
        return sum([(held is self.sharded) == apart for held in connection.listens.values()])

    def _leave(self, connection: Connection, kind: str, listeners: Listeners, channel: bytes) -> bool:
        """Listen to a channel no more; whether it did."""
        if connection.listens.pop((kind, channel), None) is None:
            return False
        del listeners[channel][connection.number]
        if not listeners[channel]:
            del listeners[channel]
            if listeners is self.patterns:
                del self._matchers[channel]
        return True

    def part(self, connection: Connection) -> None:
        """A client listens no more."""
        for (kind, channel), listeners in list(connection.listens.items()):
            self._leave(connection, kind, listeners, channel)

    # -- messages

    def _publish(self, connection: Connection, args: list[bytes]) -> bytes:
        """Send a message to all who listen; how many of them this node has."""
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
        """A client of another node has published."""
        if self._is_new(peer, said):
            self.deliver(said.channel, said.message, said.sharded)

    def _is_new(self, peer: int, said: messages.Publication) -> bool:
        """Whether a message is not an old one that comes again, or late."""
        if (said.incarnation, said.number) <= self.heard.get(peer, (0, 0)):
            return False
        self.heard[peer] = said.incarnation, said.number
        return True

    def deliver(
        self, channel: bytes, message: bytes, sharded: bool = False, publisher: Connection | None = None
    ) -> int:
        """Pass a message on to this node's clients; how many."""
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
        except CommandError:  # It would take too long to find out.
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
        """Tell of what the log has done to keys: each node its own clients."""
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
    """What a client is told of a channel, and of how many there are now."""
    parts = [resp.bulk(name.lower()), channel, resp.integer(count)]
    return resp.push(parts) if connection.protocol == 3 else resp.array(parts)
