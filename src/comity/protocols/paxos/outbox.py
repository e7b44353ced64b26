"""What a replica asks and answers in a turn: one message a peer and lane, unless it would be too large."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

from comity.protocols.paxos.ballots import Ballot
from comity.protocols.paxos.common import Common
from comity.protocols.paxos.messages import Answer, Answers, Ask, Asks, Learn, size_of
from comity.protocols.paxos.timers import Timed
from comity.replica import Effects, NodeId, Send

LEARN_BYTES = 16
"""Of a key that is chosen, beside the key itself."""

Answerer = Callable[[NodeId, Any], Answer | None]
"""(sender, question) -> the answer, None for none."""


class LearnTimer(Timed):
    """Chosen ballots are to be told."""

    __slots__ = ()


class Outbox:
    """Questions to all replicas, this one included, and answers."""

    def __init__(self, common: Common, effects: Effects, answerers: dict[type, Answerer]) -> None:
        self.common = common
        self.node = common.node
        self.options = common.options
        self.effects = effects
        self.answerers = answerers
        """The part of this replica that answers each kind of question."""
        self.asks_to_all: list[Ask] = []
        self.asks: dict[NodeId, list[Ask]] = {}
        self.answers: dict[NodeId, list[Answer]] = {}
        self.asked_ns: dict[NodeId, int] = {}
        """When the earliest of the questions that came in this turn had left, by its sender."""
        self.own: list[Answer] = []
        """What this replica has answered itself in this turn."""
        self.gated: deque[tuple[int, list[Answer]]] = deque()
        """The same of earlier turns, with the write that must be durable before it counts."""
        self.learns: dict[bytes, int] = {}
        """Of keys whose acceptors are to be told, the counter of the own ballot chosen last."""
        self.learn_timer = LearnTimer()

    # -- questions

    def ask_everyone(self, item: Ask) -> None:
        """Ask all who take part, this replica too."""
        self.asks_to_all.append(item)
        self.answer(self.node, item)

    def ask(self, nodes: Collection[NodeId], item: Ask) -> None:
        """Ask some again."""
        for node in nodes:
            if node == self.node:
                self.answer(node, item)
            else:
                self.asks.setdefault(node, []).append(item)

    def answer(self, sender: NodeId, item: Ask) -> None:
        """Answer a question, maybe an own one, once what was put in this turn is durable."""
        answer = self.answerers[type(item)](sender, item)
        if answer is None:
            return
        if sender == self.node:
            self.own.append(answer)
        else:
            self.answers.setdefault(sender, []).append(answer)

    # -- the own answers

    def own_count(self) -> bool:
        """Whether what this replica's acceptor just told itself survives a crash."""
        return self.common.disk.durable()

    def durable_answers(self) -> Iterator[Answer]:
        """Answers to itself that had to wait for the disk."""
        while self.gated and self.gated[0][0] <= self.common.disk.synced:
            yield from self.gated.popleft()[1]

    def drop(self) -> None:
        """What was said in the view before means nothing in the next one."""
        self.asks_to_all, self.asks, self.answers, self.asked_ns = [], {}, {}, {}
        self.own = []
        self.gated.clear()

    # -- what is chosen is told to the other acceptors, which may then answer reads of sessions from it

    def tell_chosen(self, now_ns: int, key: bytes, ballot: Ballot) -> None:
        """The own proposal of that ballot is chosen; there is no hurry."""
        if self.common.electorate.peers:
            self.learns[key] = ballot[0]
            if len(self.learns) >= self.options.max_message_items:
                self.tell_all_chosen(now_ns, self.learn_timer)
            elif len(self.learns) == 1:
                self.common.timers.arm(self.learn_timer, now_ns + self.options.learn_ns)

    def tell_all_chosen(self, now_ns: int, timer: LearnTimer) -> None:
        """Tell all of it at once."""
        learns, self.learns = self.learns, {}
        timer.due_ns = -1
        keys: list[bytes] = []
        room = self.options.max_message_bytes
        for key in learns:
            if keys and len(key) > room:
                self.asks_to_all.append(Learn(keys, [learns[key] for key in keys]))
                keys, room = [], self.options.max_message_bytes
            keys.append(key)
            room -= len(key) + LEARN_BYTES
        if keys:
            self.asks_to_all.append(Learn(keys, [learns[key] for key in keys]))

    # -- the end of a turn

    def answer_lane(self) -> list[Send]:
        """What others will rely on after a crash leaves when it is durable."""
        return self.effects.send_durable

    def flush(self, now_ns: int, floor: int) -> None:
        """Say all of it. Questions wait for the disk where the bound of their ballots does."""
        epoch = self.common.electorate.view.epoch
        if self.asks_to_all or self.asks:
            if self.asks_to_all and self.learns:
                self.tell_all_chosen(now_ns, self.learn_timer)  # It travels with what is asked anyway.
            lane = self.effects.send if self.common.counter.safe else self.effects.send_durable
            shared = [Asks(epoch, floor, part, now_ns) for part in self.parts(self.asks_to_all)]
            for peer in self.common.electorate.peers:
                messages = shared
                if self.asks.get(peer):
                    items = [*self.asks_to_all, *self.asks[peer]]
                    messages = [Asks(epoch, floor, part, now_ns) for part in self.parts(items)]
                lane.extend(Send(peer, message) for message in messages)
            self.asks_to_all, self.asks = [], {}
        if self.answers:
            lane = self.answer_lane()
            for peer, answers in self.answers.items():
                asked_ns = self.asked_ns.get(peer, 0)
                lane.extend(Send(peer, Answers(epoch, floor, part, asked_ns)) for part in self.parts(answers))
            self.answers = {}
        self.asked_ns = {}

    def parts(self, items: Sequence[Any]) -> list[list[Any]]:
        """The items in parts that fit into a message."""
        if len(items) == 1:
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

    def gate_own(self) -> None:
        """The turn's write has a number: the own answers that are left wait for it."""
        self.gated.append((self.common.disk.written, self.own))
        self.own = []

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        counter = self.common.counter
        if counter.durable > counter.reserved:
            return f"ballots up to {counter.durable} are durable, {counter.reserved} reserved"
        if self.gated and self.gated[0][0] <= self.common.disk.synced:
            return "answers to itself wait for what is durable"
        return ""
