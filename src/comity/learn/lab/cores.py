"""Three nodes, of which one may crash, agree on a bit: by Ben-Or, by Chandra and Toueg, and by Raft.

Each core has the part of `replica.Core` that needs no disk and no client: `start`, `receive`, `wake`, `take`
and `deadline_ns`. The first command that it applies is its decision. It can also copy itself.
"""

from __future__ import annotations

import abc
import pickle
from functools import partial
from typing import NamedTuple, Self

from comity.protocols.raft import RaftCore, RaftOptions
from comity.replica import (
    NEVER,
    Committed,
    CoreContext,
    Effects,
    EntryKind,
    Members,
    Recovered,
    SeededRng,
    Send,
)
from comity.replica.logged import MILLISECOND_NS

NODES = (1, 2, 3)
MAJORITY = 2


class Message(NamedTuple):
    """What the protocols with rounds send."""

    kind: str
    round: int
    value: int | None
    adopted: int = 0
    """Of an estimate: the round in which its value was adopted."""


class Rounds(abc.ABC):
    """A core that goes from round to round, and in each waits for messages of one kind after another."""

    def __init__(self, node: int, value: int, seed: int) -> None:
        self.node, self.value, self.seed = node, value, seed
        self.round, self.awaited = 0, ""
        self.inbox: tuple[Message, ...] = ()
        self.decided = False
        self.deadline_ns = NEVER
        self.effects = Effects()

    def start(self, now_ns: int) -> None:
        """Begin the next round."""
        self.round += 1
        self.inbox = tuple(each for each in self.inbox if each.round >= self.round)

    @abc.abstractmethod
    def advance(self, now_ns: int) -> bool:
        """Go on to the next wait, if what is awaited has come."""

    def wake(self, now_ns: int) -> None:
        """Time has passed."""

    def go_on(self, now_ns: int) -> None:
        """Go on as far as possible."""
        while not self.decided and self.advance(now_ns):
            pass

    def receive(self, now_ns: int, sender: int, message: Message) -> None:
        """Links neither lose nor repeat, so messages can be counted without their senders."""
        if message.kind == "decision":
            self.decide(message.value)
        self.inbox += (message,)
        self.go_on(now_ns)

    def heard(self) -> list[Message]:
        """What has come of what is awaited."""
        return [each for each in self.inbox if each.round == self.round and each.kind == self.awaited]

    def tell(self, nodes: tuple[int, ...], kind: str, value: int | None, adopted: int = 0) -> None:
        """Send a message of this round. A node hears itself at once."""
        message = Message(kind, self.round, value, adopted)
        self.effects.send += [Send(node, message) for node in nodes if node != self.node]
        if self.node in nodes:
            self.inbox += (message,)

    def decide(self, value: int | None) -> None:
        """Decide once, and pass it on, so that nobody waits for a node that has finished."""
        assert value is not None
        if not self.decided:
            self.decided, self.deadline_ns = True, NEVER
            self.effects.apply.append(Committed(1, self.round, EntryKind.COMMAND, bytes([value])))
            self.tell(NODES, "decision", value)

    def take(self, now_ns: int) -> Effects:
        """Hand over the effects of this step."""
        taken, self.effects = self.effects, Effects()
        return taken

    def copy(self) -> Self:
        """A core that goes its own way from here. All fields but the effects are immutable."""
        twin = object.__new__(type(self))
        twin.__dict__ = {**self.__dict__, "effects": Effects()}
        return twin


class BenOr(Rounds):
    """Ben-Or 1983, the protocol for crashes. Its safety does not depend on the coin."""

    def start(self, now_ns: int) -> None:
        """Report the value to all."""
        super().start(now_ns)
        self.awaited = "report"
        self.tell(NODES, "report", self.value)

    def advance(self, now_ns: int) -> bool:
        """Propose what a majority reports; decide what a majority proposes; adopt what anybody proposes."""
        values = [each.value for each in self.heard()]
        if len(values) < MAJORITY:
            return False
        common = next((bit for bit in (0, 1) if values.count(bit) >= MAJORITY), None)
        if self.awaited == "report":
            self.awaited = "proposal"
            self.tell(NODES, "proposal", common)
        elif common is not None:
            self.decide(common)
        else:
            self.value = self.adopt([bit for bit in values if bit is not None])
            self.start(now_ns)
        return True

    def adopt(self, proposed: list[int]) -> int:
        """The value for the next round: somebody may have decided what was proposed."""
        return proposed[0] if proposed else self.coin()

    def coin(self) -> int:
        """A toss of this node's own coin."""
        return SeededRng(self.seed, f"coin {self.node} {self.round}").below(2)


class Deterministic(BenOr):
    """The same without chance."""

    def coin(self) -> int:
        """In doubt, 0."""
        return 0


class ChandraToueg(Rounds):
    """Chandra & Toueg 1996, the rotating coordinator. At its deadline a node suspects the coordinator."""

    adopted = 0

    @property
    def coordinator(self) -> int:
        """Who coordinates this round."""
        return NODES[self.round % len(NODES)]

    def start(self, now_ns: int) -> None:
        """Phase 1: send the estimate to the coordinator."""
        super().start(now_ns)
        self.tell((self.coordinator,), "estimate", self.value, self.adopted)
        leads = self.node == self.coordinator
        self.awaited = "estimate" if leads else "proposal"
        self.deadline_ns = NEVER if leads else now_ns + 20 * MILLISECOND_NS

    def wake(self, now_ns: int) -> None:
        """Phase 3, where the detector suspects the coordinator: refuse."""
        if now_ns >= self.deadline_ns:
            self.tell((self.coordinator,), "answer", None)
            self.start(now_ns)
        self.go_on(now_ns)

    def advance(self, now_ns: int) -> bool:
        """Phases 2 to 4: propose the latest estimate; adopt it; decide it when a majority has."""
        heard = self.heard()
        if len(heard) < (1 if self.awaited == "proposal" else MAJORITY):
            return False
        if self.awaited == "estimate":
            self.awaited = "proposal"
            self.tell(NODES, "proposal", self.latest(heard).value)
        elif self.awaited == "proposal":
            assert heard[0].value is not None
            self.value, self.adopted, self.awaited = heard[0].value, self.round, "answer"
            self.tell((self.coordinator,), "answer", self.value)
            if self.node != self.coordinator:
                self.start(now_ns)
        elif sum(each.value is not None for each in heard) >= MAJORITY:
            self.decide(self.value)
        else:
            self.start(now_ns)
        return True

    def latest(self, estimates: list[Message]) -> Message:
        """The estimate that was adopted last: somebody may have decided it."""
        return max(estimates, key=lambda each: each.adopted)


def _unnoted(event: str, **fields: object) -> None:
    """The laboratory keeps no log."""


class Raft(RaftCore):
    """The store's own core on a disk that takes no time. Each new leader proposes its input.

    Elections are the paper's: comity's pre-vote, and the head start of a new group's first node, would
    break ties by the nodes' numbers.
    """

    stream_type = SeededRng
    OPTIONS = RaftOptions(pre_vote=False, quiet_ns=0, campaign_ns=RaftOptions().election_ns)

    def __init__(self, node: int, value: int, seed: int) -> None:
        stream = partial(self.stream_type, seed * len(NODES) + node)
        context = CoreContext(node=node, group="lab", members=Members(NODES), stream=stream, note=_unnoted)
        super().__init__(context, self.OPTIONS, Recovered())
        self.value, self.fresh, self.records = value, False, 0
        self.pickled = b""
        """This state, kept for further copies until the next step."""

    def begin_leading(self, now_ns: int) -> None:
        """Propose the input."""
        super().begin_leading(now_ns)
        self.propose(now_ns, self.elections.term, bytes([self.value]))

    def take(self, now_ns: int) -> Effects:
        """Hand over the effects of this step, and of its records being durable."""
        total, self.pickled = Effects(), b""
        while effects := super().take(now_ns):
            total.send += effects.send + effects.send_durable
            total.apply += effects.apply
            if effects.write:
                self.records += len(effects.write)
                self.persisted(now_ns, self.records)
        return total

    def copy(self) -> Self:
        """A core that goes its own way from here; `copy.deepcopy` is far slower."""
        self.pickled = self.pickled or pickle.dumps(self)
        twin: Self = pickle.loads(self.pickled)  # noqa: S301 - the bytes were made a line above
        return twin


class _Least(SeededRng):
    def between(self, low: int, high: int) -> int:
        return low


class FixedRaft(Raft):
    """Every time-out is the shortest that could be drawn."""

    stream_type = _Least
