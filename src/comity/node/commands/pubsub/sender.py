"""Sends published messages to the peers that have subscribers, and holds the replies until delivery.

Each peer gets a numbered stream, which is resent until it is acknowledged. A peer that stays silent for
`PATIENCE_TICKS` is abandoned: its messages are skipped until it answers again, and it then learns their
channels, so that it can disconnect their subscribers. A peer behind a slow link still answers probes.

A skipped message may still be under way, and must not be delivered after one that followed its reply. So the
peer delivers only under a lease, which ends before this node could abandon it.

`receiver` is the other side. The reply to a skipped message waits for `gap_reports`.

Applications rely on getting every message while they are connected, and have no other way to learn of a gap.
The leases need clocks of about the same rate, and messages whose PUBLISH commands overlap may reach two
subscribers in different orders.

In a replicated log, each message would cost an fsync on a majority, and an election would stop them all. A
numbered broadcast would show gaps but not their channels, so every subscriber would be disconnected.
Disconnecting whenever a link is lost would do the same at each restart, and Celery then repeats jobs.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from comity.node.clients.connection import Connection
from comity.node.clients.held_output import HeldOutput, Hold
from comity.node.clients.outage import Outage
from comity.node.commands.pubsub.channel_history import ChannelHistory
from comity.node.commands.pubsub.gap_reports import GapReports
from comity.node.commands.pubsub.leases import DRIFT_DIVISOR, Leases
from comity.node.commands.pubsub.remote_subscribers import RemoteSubscribers
from comity.node.groups.peers import Peers
from comity.node.groups.processes.outbox import CROWDED_BYTES, Message
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import INDETERMINATE
from comity.node.runtime.messages.core import KIND_PUBLICATION, encode
from comity.node.runtime.messages.publication import (
    KIND_STREAM_PROBE,
    Publication,
    PublicationAck,
    StreamProbe,
    StreamState,
)
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

TICK_NS = 100 * MILLISECOND_NS
PATIENCE_TICKS = 8
"""Silence is counted in ticks, so that a node which was itself frozen first reads the answers that wait."""
TICKS_PER_REMINDER = 5
"""How often an abandoned peer is probed."""


@dataclass(eq=False)
class Replies:
    """The held output of publishers."""

    began_ns: int
    holds: list[Hold]
    awaited: int = 0
    """The number of deliveries that they wait for."""
    positions: list[int] = field(default_factory=list)
    """Where the replies to PUBLISH are in the output."""
    are_separate: bool = False
    """Whether each message has a reply of its own, unlike those of a transaction or script."""


class _Sent(NamedTuple):
    message: Message
    published_ns: int
    replies: Replies


@dataclass(eq=False)
class _Stream:
    """The messages to one peer."""

    last: int = 0
    acknowledged: int = 0
    skipped: int = 0
    """`last` as of the last skipped message. Until that is acknowledged, `missed` has their channels."""
    missed: ChannelHistory = field(default_factory=ChannelHistory)
    awaited: deque[_Sent] = field(default_factory=deque)
    """The messages that are neither acknowledged nor skipped. They end with number `last`."""
    awaited_bytes: int = 0
    resent_ns: int = 0
    silent_ticks: int = 0
    has_extra_time: bool = False
    """Whether the count of `silent_ticks` has begun again for a lease that the peer has yet to confirm."""
    clock: tuple[int, int, int] = (0, 0, 0)
    """The peer's incarnation and time in its last acknowledgement, and the time here when that arrived."""

    @property
    def is_abandoned(self) -> bool:
        return self.silent_ticks >= PATIENCE_TICKS


@dataclass(eq=False)
class PublicationSender:
    """The sending side of one node."""

    context: NodeContext
    peers: Peers
    remote: RemoteSubscribers
    held_output: HeldOutput
    outage: Outage
    leases: Leases
    kill_client: Callable[[Connection], None]
    _streams: defaultdict[int, _Stream] = field(default_factory=lambda: defaultdict(_Stream))
    _latest: Replies = field(default_factory=lambda: Replies(0, []))
    """The replies that were held last. The rest of a pipeline joins them."""
    _of_scripts: Replies | None = None

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.PUBLICATIONS, self._tick)
        self.gaps = GapReports(
            self.context, self.peers, self.leases.witness, self._count_delivery, self._may_wait, self._fail
        )

    def send(self, publisher: Connection, message: Message) -> None:
        """Pass a message to the peers that need it, and hold the publisher's reply until they have it."""
        channel, _, sharded = message
        for peer in self.peers.links:
            if self.remote.is_wanted(peer, channel, sharded):
                self._append(peer, publisher, message)
        if self.context.now_ns >= self.leases.renewal_ns:
            self.leases.renew()

    @contextmanager
    def holding(self, connections: Iterable[Connection]) -> Iterator[None]:
        """Hold the next replies of these clients until the messages sent within the block are delivered."""
        holds = [self.held_output.hold_later(each) for each in connections]
        replies = self._of_scripts = Replies(self.context.now_ns, holds, awaited=1)
        try:
            yield
        finally:
            self._of_scripts = None
            self._count_delivery(replies)

    @property
    def script_clients(self) -> list[Connection]:
        """The clients of the `holding` block that is running, if any."""
        return [hold.connection for hold in self._of_scripts.holds] if self._of_scripts else []

    def _append(self, peer: int, publisher: Connection, message: Message) -> None:
        stream, now_ns = self._streams[peer], self.context.now_ns
        if self.leases.witness.is_gone(peer):
            self._abandon(peer, stream)
        stream.last += 1
        if peer in self.peers.up or not stream.is_abandoned:
            self._timer.advance(now_ns + TICK_NS)
        replies = self._of_scripts or self._replies_of(publisher)
        replies.awaited += 1
        if stream.is_abandoned:
            self._skip(peer, stream, _Sent(message, now_ns, replies))
            return
        stream.awaited.append(_Sent(message, now_ns, replies))
        stream.awaited_bytes += message.size_bytes
        if stream.awaited_bytes > CROWDED_BYTES:
            for hold in replies.holds:
                self.held_output.stop_commands(hold.connection)
        self._transmit(peer, stream, stream.last, message)

    def _replies_of(self, publisher: Connection) -> Replies:
        latest, now_ns = self._latest, self.context.now_ns
        if not (latest.awaited and latest.began_ns == now_ns and latest.holds[0].connection is publisher):
            self._latest = Replies(now_ns, [self.held_output.hold_later(publisher)], are_separate=True)
        replies = self._latest
        if publisher.reply_filter is not None or publisher.suppressed_replies:
            replies.are_separate = False
        else:
            replies.positions.append(self.held_output.next_position(replies.holds[0]))
        return replies

    def _transmit(self, peer: int, stream: _Stream, number: int, message: Message) -> None:
        if peer in self.peers.up:
            publication = Publication(
                *message, self.context.incarnation, number, self._state(peer, stream), message.mark
            )
            self.context.send(peer, 0, KIND_PUBLICATION, encode(publication))

    def _state(self, peer: int, stream: _Stream) -> StreamState:
        incarnation, their_ns, arrived_ns = stream.clock
        ahead_ns = self.context.now_ns - arrived_ns + self._lease_ns(stream)
        ends_ns = 0 if stream.is_abandoned else their_ns + ahead_ns - ahead_ns // DRIFT_DIVISOR
        wants_counts = not self.remote.has_counts(peer)
        return StreamState(stream.acknowledged, stream.skipped, incarnation, ends_ns, wants_counts)

    def _lease_ns(self, stream: _Stream) -> int:
        """Return the least time until a peer is abandoned. The next tick may be due at once."""
        return (PATIENCE_TICKS - 1 - stream.silent_ticks) * TICK_NS

    def _probe(self, peer: int, stream: _Stream) -> None:
        if peer in self.peers.up:
            missed = stream.missed.report(self.context.now_ns)
            probe = StreamProbe(self.context.incarnation, self._state(peer, stream), missed)
            self.context.send(peer, 0, KIND_STREAM_PROBE, encode(probe))

    def _resend(self, peer: int, stream: _Stream) -> None:
        stream.resent_ns = self.context.now_ns
        for number, sent in enumerate(stream.awaited, stream.last - len(stream.awaited) + 1):
            self._transmit(peer, stream, number, sent.message)

    # -- the end of a wait

    def on_ack(self, peer: int, number: int, ack: PublicationAck) -> None:
        """Release the replies whose messages a peer has delivered, and give it a lease if it has none."""
        stream = self._streams.get(peer)
        if stream is None or ack.sender_incarnation != self.context.incarnation:
            return
        stream.clock = ack.incarnation, ack.now_ns, self.context.now_ns
        was_abandoned = stream.is_abandoned
        if ack.has_lease or was_abandoned or ack.delivered > stream.acknowledged:
            stream.silent_ticks, stream.has_extra_time = 0, False
        elif not stream.has_extra_time and self._lease_ns(stream) <= (stream.silent_ticks + 1) * TICK_NS:
            # What is left of the lease would end on its way to so distant a peer.
            stream.silent_ticks, stream.has_extra_time = 0, True
        if stream.acknowledged < stream.skipped <= ack.delivered:
            stream.missed = ChannelHistory()
        stream.acknowledged = max(stream.acknowledged, ack.delivered)
        while len(stream.awaited) > max(0, stream.last - stream.acknowledged):
            self._count_delivery(self._pop(stream).replies)
        is_stuck = was_abandoned or not ack.has_lease
        if is_stuck and stream.acknowledged < stream.last and self._lease_ns(stream) > 0:
            self._probe(peer, stream)

    def _pop(self, stream: _Stream) -> _Sent:
        sent = stream.awaited.popleft()
        stream.awaited_bytes -= sent.message.size_bytes
        return sent

    def _count_delivery(self, replies: Replies) -> None:
        replies.awaited -= 1
        while not replies.awaited and replies.holds:
            self.held_output.release(replies.holds.pop())

    def _may_wait(self, replies: Replies) -> bool:
        """Return whether publishers wait for a majority beyond the request timeout: `comity-outage wait`."""
        context = self.context
        if context.closes_clients or context.now_ns >= replies.began_ns + context.outage_limit_ns:
            return False
        clients = [hold.connection for hold in replies.holds if not hold.connection.closed]
        return bool(clients) and all(self.outage.hides(each, INDETERMINATE) for each in clients)

    def _fail(self, replies: Replies) -> bool:
        """Keep publishers from taking their messages for delivered. Return False while that has to wait."""
        if (
            replies.are_separate
            and replies.holds
            and not self.outage.hides(replies.holds[0].connection, INDETERMINATE)
            and self.held_output.replace_counts(replies.holds[0], replies.positions)
        ):
            replies.holds = []
        for hold in replies.holds:
            if not self.held_output.is_internal(hold):
                self.kill_client(hold.connection)
        replies.holds = [hold for hold in replies.holds if not self.held_output.withdraw(hold)]
        if self._latest is replies:
            self._latest = Replies(0, [])
        return not replies.holds

    def _abandon(self, peer: int, stream: _Stream) -> None:
        stream.silent_ticks = max(stream.silent_ticks, PATIENCE_TICKS)
        while stream.awaited:
            self._skip(peer, stream, self._pop(stream))

    def _skip(self, peer: int, stream: _Stream, sent: _Sent) -> None:
        stream.missed.add(sent.message.channel, sent.message.sharded, sent.published_ns)
        stream.skipped = stream.last
        self.gaps.add(peer, *sent)

    def _tick(self) -> None:
        self._timer.set(NEVER)
        for peer, stream in self._streams.items():
            if peer not in self.peers.links:
                self._abandon(peer, stream)
            elif stream.acknowledged < stream.last and (peer in self.peers.up or not stream.is_abandoned):
                self._timer.set(self.context.now_ns + TICK_NS)
                self._remind(peer, stream)

    def _remind(self, peer: int, stream: _Stream) -> None:
        """Count a tick against a peer that owes an acknowledgement, and repeat what it may not have got."""
        context = self.context
        if stream.is_abandoned or not context.timeout_extension.ns:  # A large request may keep it busy.
            stream.silent_ticks += 1
        if stream.is_abandoned or self.leases.witness.is_gone(peer):
            self._abandon(peer, stream)
            if (stream.silent_ticks - PATIENCE_TICKS) % TICKS_PER_REMINDER == 0:
                self._probe(peer, stream)
            return
        sent_ns = max(stream.awaited[0].published_ns, stream.resent_ns) if stream.awaited else 0
        if context.now_ns - sent_ns >= TICK_NS:
            self._probe(peer, stream)
            if stream.awaited and not context.flow.in_transit(peer, 0, KIND_PUBLICATION, sent_ns):
                self._resend(peer, stream)

    # -- links and shutdown

    def on_link_up(self, peer: int) -> None:
        """Wait for a peer again, and send it what the last connection may have lost."""
        if (stream := self._streams.get(peer)) is None:
            return
        if stream.is_abandoned:
            stream.silent_ticks = 0
        if stream.acknowledged < stream.last:
            self._probe(peer, stream)
            self._resend(peer, stream)
            self._timer.advance(self.context.now_ns + TICK_NS)

    def leave(self) -> bool:
        """Tell the peers that this node stops. Return False while messages are awaited."""
        if self.gaps.is_waiting or any(stream.awaited for stream in self._streams.values()):
            return False
        self.leases.leave()
        return True
