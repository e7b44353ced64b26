"""Batching of a turn's Paxos requests and responses into as few messages per peer as possible."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import groupby, repeat
from typing import Any

from comity.protocols.paxos.ballots import Ballot
from comity.protocols.paxos.common import SharedState
from comity.protocols.paxos.messages import Answer, Answers, Ask, Asks, Learn, size_of, total_size_of
from comity.protocols.paxos.timers import Timed
from comity.replica import Effects, NodeId, Send

LEARN_ENTRY_BYTES = 16
"""The estimated size of each key's entry in a `Learn`, excluding the key itself."""

RequestHandler = Callable[[NodeId, Iterable[Any]], Iterable[Answer]]
"""A request handler, which maps a sender and its consecutive requests of one type to the responses."""


def answer_each(handler: Callable[[NodeId, Any], Answer | None]) -> RequestHandler:
    """Make a `RequestHandler` of a function that returns the response to one request, or None."""
    return lambda sender, items: filter(None, map(handler, repeat(sender), items))


class LearnTimer(Timed):
    """The timer for sending batched notices of chosen ballots."""

    __slots__ = ()


class Outbox:
    """A turn's outgoing requests and responses. Requests to this replica itself are handled directly."""

    def __init__(self, common: SharedState, effects: Effects, answerers: dict[type, RequestHandler]) -> None:
        self.common = common
        self.node = common.node
        self.options = common.options
        self.effects = effects
        self.request_handlers = answerers
        """The local handler for each request type."""
        self.broadcasts: list[Ask] = []
        """The requests queued for all peers. `requests` has those for single peers."""
        self.requests: dict[NodeId, list[Ask]] = {}
        self.responses: dict[NodeId, list[Answer]] = {}
        self.echo_ns: dict[NodeId, int] = {}
        """For each peer, the timestamp of its first request batch in this turn, to be echoed."""
        self.local_responses: list[Answer] = []
        """The responses to this replica's own requests in this turn."""
        self.held_local_responses: deque[tuple[int, list[Answer]]] = deque()
        """The local acceptor's responses from earlier turns, each list with the number of the disk write that
        must be durable before they count toward a quorum.
        """
        self.unsent_learns: dict[bytes, int] = {}
        """For each key with an unsent `Learn` notice, the counter of our last chosen ballot."""
        self.learn_timer = LearnTimer()

    # -- requests

    def broadcast(self, item: Ask) -> None:
        """Queue a request for all peers, and handle it locally at once."""
        self.broadcast_all((item,))

    def broadcast_all(self, items: Sequence[Ask]) -> None:
        """Queue requests for all peers, and handle them locally at once."""
        self.broadcasts += items
        self.local_responses += self.answers_to(self.node, items)

    def send(self, nodes: Collection[NodeId], item: Ask) -> None:
        """Queue a request for `nodes`. If they include this replica, handle it locally at once."""
        for node in nodes:
            if node == self.node:
                self.local_responses += self.answers_to(node, (item,))
            else:
                self.requests.setdefault(node, []).append(item)

    def answers_to(self, sender: NodeId, items: Iterable[Ask]) -> list[Answer]:
        """Handle requests in order. The responses may take effect only once this turn's write is durable."""
        answers: list[Answer] = []
        for kind, run in groupby(items, type):
            answers += self.request_handlers[kind](sender, run)
        return answers

    # -- responses to this replica's own requests

    def local_state_durable(self) -> bool:
        """Return True if the local acceptor's state is durable, so that its responses count at once."""
        return self.common.disk.durable()

    def durable_local_responses(self) -> Iterator[list[Answer]]:
        """Yield the local responses of each turn whose write has become durable."""
        while self.held_local_responses and self.held_local_responses[0][0] <= self.common.disk.synced:
            yield self.held_local_responses.popleft()[1]

    def drop(self) -> None:
        """Discard all queued requests and responses, on a view change."""
        self.broadcasts, self.requests, self.responses, self.echo_ns = [], {}, {}, {}
        self.local_responses = []
        self.held_local_responses.clear()

    # -- notices of chosen ballots, which let other acceptors serve session reads locally

    def announce_chosen(self, now_ns: int, ballots: Iterable[tuple[bytes, Ballot]]) -> None:
        """For each (key, ballot), queue a notice that our ballot is chosen for the key."""
        if not self.common.quorums.peers:
            return
        max_keys = self.options.max_message_items
        for key, ballot in ballots:
            self.unsent_learns[key] = ballot[0]
            count = len(self.unsent_learns)
            if count >= max_keys:
                self.flush_chosen(now_ns, self.learn_timer)
            elif count == 1:
                self.common.timers.arm(self.learn_timer, now_ns + self.options.learn_ns)

    def flush_chosen(self, now_ns: int, timer: LearnTimer) -> None:
        """Turn all queued notices of chosen ballots into `Learn` requests to all peers."""
        learns, self.unsent_learns = self.unsent_learns, {}
        timer.deadline_ns = -1
        keys: list[bytes] = []
        room = self.options.max_message_bytes
        if learns and sum(map(len, learns)) + LEARN_ENTRY_BYTES * len(learns) <= room:
            self.broadcasts.append(Learn([*learns], [*learns.values()]))
            return
        for key in learns:
            if keys and len(key) > room:
                self.broadcasts.append(Learn(keys, [learns[key] for key in keys]))
                keys, room = [], self.options.max_message_bytes
            keys.append(key)
            room -= len(key) + LEARN_ENTRY_BYTES
        if keys:
            self.broadcasts.append(Learn(keys, [learns[key] for key in keys]))

    # -- the end of a turn

    def response_effects(self) -> list[Send]:
        """Return the effect list for responses, which must wait until the acceptor's state is durable."""
        return self.effects.send_durable

    def flush(self, now_ns: int, floor: int) -> None:
        """Emit all queued messages. Requests wait for the disk if their ballots are not durably reserved.

        Each message carries `floor`, the highest ballot counter among the registers that this replica erased.
        """
        epoch = self.common.quorums.view.epoch
        if self.broadcasts or self.requests:
            if self.broadcasts and self.unsent_learns:
                self.flush_chosen(now_ns, self.learn_timer)  # Piggyback the notices on this broadcast.
            lane = self.effects.send if self.common.counter.is_durably_reserved else self.effects.send_durable
            shared = [Asks(epoch, floor, part, now_ns) for part in self.split_into_batches(self.broadcasts)]
            for peer in self.common.quorums.peers:
                messages = shared
                if self.requests.get(peer):
                    items = [*self.broadcasts, *self.requests[peer]]
                    messages = [Asks(epoch, floor, part, now_ns) for part in self.split_into_batches(items)]
                lane.extend(Send(peer, message) for message in messages)
            self.broadcasts, self.requests = [], {}
        if self.responses:
            lane = self.response_effects()
            for peer, answers in self.responses.items():
                echo_ns = self.echo_ns.get(peer, 0)
                lane.extend(
                    Send(peer, Answers(epoch, floor, part, echo_ns))
                    for part in self.split_into_batches(answers)
                )
            self.responses = {}
        self.echo_ns = {}

    def split_into_batches(self, items: Sequence[Any]) -> list[list[Any]]:
        """Split `items` into batches that each fit in one message."""
        if len(items) == 1 or (
            1 < len(items) <= self.options.max_message_items
            and total_size_of(items) <= self.options.max_message_bytes
        ):
            return [[*items]]
        parts: list[list[Any]] = []
        part: list[Any] = []
        room = self.options.max_message_bytes
        for item in items:
            size = size_of(item)
            if part and (size > room or len(part) >= self.options.max_message_items):
                parts.append(part)
                part, room = [], self.options.max_message_bytes
            part.append(item)
            room -= size
        if part:
            parts.append(part)
        return parts

    def hold_local_responses(self) -> None:
        """Hold the remaining local responses until this turn's write is durable."""
        self.held_local_responses.append((self.common.disk.written, self.local_responses))
        self.local_responses = []

    def find_violation(self) -> str:
        """Describe a violated invariant of the outbox or ballot counter, or return ""."""
        counter = self.common.counter
        if counter.durable > counter.reserved:
            return f"ballots up to {counter.durable} are durable, but only {counter.reserved} are reserved"
        if self.held_local_responses and self.held_local_responses[0][0] <= self.common.disk.synced:
            return "local responses are held although their write is durable"
        return ""
