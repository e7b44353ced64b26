"""Runs CLIENT LIST, KILL, UNBLOCK and PAUSE on other nodes, and collects their results within a deadline."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.errors import CommandError
from comity.units import SECOND_NS

TIMEOUT_NS = SECOND_NS

Result = tuple[int, bytes]
"""The number of matching clients on one node, and for CLIENT LIST their lines."""
ReplyEncoder = Callable[[dict[int, Result], list[int]], bytes]
"""Builds the client's reply from the result of each peer, and the peers that did not answer."""
Done = Callable[[dict[int, Result], list[int]], None]
"""Receives the same."""


@dataclass(eq=False)
class PendingQuery:
    """A command that waits for the results of peers."""

    done: Done
    asked: Collection[int]
    """The peers that the command was sent to."""
    awaited: set[int]
    """The peers that the reply still waits for."""
    deadline_ns: int
    results: dict[int, Result] = field(default_factory=dict)


@dataclass(eq=False)
class ClientQueries:
    """Both ends of the exchange: asks peers, and answers them."""

    context: NodeContext
    clients: ClientManager
    execute: Callable[[list[bytes]], Result]
    """Runs a peer's command on this node's clients."""
    _pending: dict[int, PendingQuery] = field(default_factory=dict)
    _late_peers: set[int] = field(default_factory=set)
    """The peers that missed a deadline, and have neither answered nor disconnected since."""
    _last_received: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The incarnation and number of each peer's last query. A duplicate must not close further clients."""

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.CLIENT_QUERIES, self._on_timer)

    def ask(
        self,
        connection: Connection,
        args: list[bytes],
        peers: Collection[int],
        encode_reply: ReplyEncoder,
        *,
        skips_late_peers: bool = False,
    ) -> bytes | None:
        """Send a command to `peers`. Return the reply if no peer is awaited, or else deliver it later.

        With `skips_late_peers`, the reply does not wait for peers that have missed an earlier deadline.
        """
        awaited = set(peers) - self._late_peers if skips_late_peers else set(peers)
        if not awaited:
            self._send(args, peers)
            return encode_reply({}, list(peers))
        request = self.clients.reply_later(connection, args)

        def done(results: dict[int, Result], missing: list[int]) -> None:
            self.clients.deliver([request], [encode_reply(results, missing)])

        self._await(self._send(args, peers), peers, awaited, done)
        return None

    def send(self, args: list[bytes], peers: Collection[int], done: Done) -> None:
        """Send a command to `peers`, and call `done` once all have answered or the deadline has passed."""
        if peers:
            self._await(self._send(args, peers), peers, set(peers), done)
        else:
            done({}, [])

    def _send(self, args: list[bytes], peers: Collection[int]) -> int:
        context = self.context
        number = context.next_request_id()
        query = messages.encode(messages.ClientQuery(context.incarnation, number, args))
        for peer in peers:
            context.send(peer, 0, messages.KIND_CLIENT_QUERY, query)
        return number

    def _await(self, number: int, peers: Collection[int], awaited: set[int], done: Done) -> None:
        deadline_ns = self.context.now_ns + TIMEOUT_NS
        self._pending[number] = PendingQuery(done, peers, awaited, deadline_ns)
        self._timer.advance(deadline_ns)

    def on_query(self, peer: int, number: int, query: messages.ClientQuery) -> None:
        """Run a peer's command, and send it the result."""
        if (query.incarnation, query.number) <= self._last_received.get(peer, (0, 0)):
            return
        self._last_received[peer] = query.incarnation, query.number
        try:
            count, lines = self.execute(query.args)
        except CommandError:  # The sender has checked the command, so it runs another version.
            self.context.metrics.peer_messages_refused += 1
            return
        result = messages.ClientQueryResult(query.incarnation, query.number, count, lines)
        self.context.send(peer, 0, messages.KIND_CLIENT_QUERY_RESULT, messages.encode(result))

    def on_result(self, peer: int, number: int, result: messages.ClientQueryResult) -> None:
        """Record a peer's result."""
        self._late_peers.discard(peer)
        pending = self._pending.get(result.number)
        if pending is not None and result.incarnation == self.context.incarnation and peer in pending.asked:
            pending.results[peer] = result.count, result.lines
            self._stop_awaiting(result.number, peer)

    def on_link_down(self, peer: int) -> None:
        """Stop waiting for a peer. It starts with a clean record when it returns."""
        self._late_peers.discard(peer)
        for number in list(self._pending):
            self._stop_awaiting(number, peer)

    def _stop_awaiting(self, number: int, peer: int) -> None:
        awaited = self._pending[number].awaited
        awaited.discard(peer)
        if not awaited:
            self._reply(number)

    def _reply(self, number: int) -> None:
        pending = self._pending.pop(number)
        missing = [peer for peer in pending.asked if peer not in pending.results]
        pending.done(pending.results, missing)

    def _on_timer(self) -> None:
        for number, pending in list(self._pending.items()):
            if pending.deadline_ns <= self.context.now_ns:
                self._late_peers |= pending.awaited
                self._reply(number)
        self._timer.set(min((pending.deadline_ns for pending in self._pending.values()), default=NEVER))
