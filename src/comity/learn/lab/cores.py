"""Binary consensus among three nodes, one of which may crash: Ben-Or, Chandra-Toueg and Raft.

Each protocol is a *core*: the state machine of one node, without I/O. It implements the part of
`replica.Core` that needs no disk or client: `start`, `receive`, `wake`, `take` and `deadline_ns`. The first
command that a core applies is its decision. Each core also has a `copy` method.
"""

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
    """A message of a round-based protocol."""

    kind: str
    round: int
    value: int | None
    adopted: int = 0
    """In an estimate message, the round in which the sender adopted the value."""


class Rounds(abc.ABC):
    """Base class of protocols that proceed in rounds and wait for one kind of message at a time."""

    def __init__(self, node: int, value: int, seed: int) -> None:
        self.node, self.value, self.seed = node, value, seed
        self.round, self.awaited_kind = 0, ""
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
        """Move to the next phase if the awaited messages have arrived, and return whether it did."""

    def wake(self, now_ns: int) -> None:
        """Handle an expired timer. Protocols without timeouts do nothing."""

    def advance_until_blocked(self, now_ns: int) -> None:
        """Advance until the node decides or has to wait for messages."""
        while not self.decided and self.advance(now_ns):
            pass

    def receive(self, now_ns: int, sender: int, message: Message) -> None:
        """Queue a message and advance. Links are reliable, so messages are counted without their senders."""
        if message.kind == "decision":
            self.decide(message.value)
        self.inbox += (message,)
        self.advance_until_blocked(now_ns)

    def awaited_messages(self) -> list[Message]:
        """Return the received messages of the current round and the awaited kind."""
        return [each for each in self.inbox if each.round == self.round and each.kind == self.awaited_kind]

    def send_to(self, nodes: tuple[int, ...], kind: str, value: int | None, adopted: int = 0) -> None:
        """Queue a message of the current round for `nodes`. A message to this node goes straight into its
        inbox.
        """
        message = Message(kind, self.round, value, adopted)
        self.effects.send += [Send(node, message) for node in nodes if node != self.node]
        if self.node in nodes:
            self.inbox += (message,)

    def decide(self, value: int | None) -> None:
        """Decide once, and broadcast the decision so that no node waits for one that has finished."""
        assert value is not None
        if not self.decided:
            self.decided, self.deadline_ns = True, NEVER
            self.effects.apply.append(Committed(1, self.round, EntryKind.COMMAND, bytes([value])))
            self.send_to(NODES, "decision", value)

    def take(self, now_ns: int) -> Effects:
        """Return and clear the accumulated effects."""
        taken, self.effects = self.effects, Effects()
        return taken

    def copy(self) -> Self:
        """Return an independent copy. A shallow copy suffices: all fields except the effects are
        immutable.
        """
        twin = object.__new__(type(self))
        twin.__dict__ = {**self.__dict__, "effects": Effects()}
        return twin


class BenOr(Rounds):
    """Ben-Or 1983, the protocol for crashes. Its safety does not depend on the coin."""

    def start(self, now_ns: int) -> None:
        """Begin the next round by reporting this node's value to all nodes."""
        super().start(now_ns)
        self.awaited_kind = "report"
        self.send_to(NODES, "report", self.value)

    def advance(self, now_ns: int) -> bool:
        """Propose a value that a majority reports, and decide one that a majority proposes."""
        values = [each.value for each in self.awaited_messages()]
        if len(values) < MAJORITY:
            return False
        common = next((bit for bit in (0, 1) if values.count(bit) >= MAJORITY), None)
        if self.awaited_kind == "report":
            self.awaited_kind = "proposal"
            self.send_to(NODES, "proposal", common)
        elif common is not None:
            self.decide(common)
        else:
            self.value = self.adopt([bit for bit in values if bit is not None])
            self.start(now_ns)
        return True

    def adopt(self, proposed: list[int]) -> int:
        """Return the next round's value: a proposed one, because another node may have decided it, or else a
        coin toss.
        """
        return proposed[0] if proposed else self.coin()

    def coin(self) -> int:
        """Toss this node's private coin for the current round."""
        return SeededRng(self.seed, f"coin {self.node} {self.round}").below(2)


class Deterministic(BenOr):
    """Ben-Or's protocol without randomness."""

    def coin(self) -> int:
        """Always return 0."""
        return 0


class ChandraToueg(Rounds):
    """The rotating coordinator of Chandra and Toueg (1996). A timeout makes a node suspect the
    coordinator.
    """

    adopted = 0
    """The round in which this node last adopted a proposal, or 0."""

    @property
    def coordinator(self) -> int:
        """The ID of the current round's coordinator."""
        return NODES[self.round % len(NODES)]

    def start(self, now_ns: int) -> None:
        """Phase 1: send the estimate to the coordinator."""
        super().start(now_ns)
        self.send_to((self.coordinator,), "estimate", self.value, self.adopted)
        leads = self.node == self.coordinator
        self.awaited_kind = "estimate" if leads else "proposal"
        self.deadline_ns = NEVER if leads else now_ns + 20 * MILLISECOND_NS

    def wake(self, now_ns: int) -> None:
        """Phase 3: if the timeout has expired, send the coordinator a negative acknowledgement."""
        if now_ns >= self.deadline_ns:
            self.send_to((self.coordinator,), "answer", None)
            self.start(now_ns)
        self.advance_until_blocked(now_ns)

    def advance(self, now_ns: int) -> bool:
        """Run the next of phases 2 to 4 if its messages have arrived: propose the latest estimate, adopt the
        proposal, or decide it once a majority has adopted it.
        """
        heard = self.awaited_messages()
        if len(heard) < (1 if self.awaited_kind == "proposal" else MAJORITY):
            return False
        if self.awaited_kind == "estimate":
            self.awaited_kind = "proposal"
            self.send_to(NODES, "proposal", self.latest_estimate(heard).value)
        elif self.awaited_kind == "proposal":
            assert heard[0].value is not None
            self.value, self.adopted, self.awaited_kind = heard[0].value, self.round, "answer"
            self.send_to((self.coordinator,), "answer", self.value)
            if self.node != self.coordinator:
                self.start(now_ns)
        elif sum(each.value is not None for each in heard) >= MAJORITY:
            self.decide(self.value)
        else:
            self.start(now_ns)
        return True

    def latest_estimate(self, estimates: list[Message]) -> Message:
        """Return the most recently adopted estimate, which some node may already have decided."""
        return max(estimates, key=lambda each: each.adopted)


def _discard_log_event(event: str, **fields: object) -> None:
    """Discard a log event."""


class Raft(RaftCore):
    """comity's Raft core with an instantaneous disk. Each new leader proposes its input value.

    Elections follow the paper exactly. PreVote, and the head start of a new group's first node, are disabled
    because they would break ties by node ID.
    """

    stream_type = SeededRng
    """The class of the random generator that draws the election timeouts."""
    OPTIONS = RaftOptions(pre_vote=False, quiet_ns=0, campaign_ns=RaftOptions().election_ns)

    def __init__(self, node: int, value: int, seed: int) -> None:
        stream = partial(self.stream_type, seed * len(NODES) + node)
        context = CoreContext(
            node=node, group="lab", members=Members(NODES), stream=stream, note=_discard_log_event
        )
        super().__init__(context, self.OPTIONS, Recovered())
        self.value, self.fresh, self.records = value, False, 0
        self.pickled = b""
        """This core's pickled state, cached for further copies until the next step."""

    def sync_role(self, now_ns: int) -> None:
        """Propose this node's input value on becoming leader."""
        is_elected = self.elections.changed and self.leader == self.node
        super().sync_role(now_ns)
        if is_elected:
            self.propose(now_ns, self.elections.term, bytes([self.value]))

    def take(self, now_ns: int) -> Effects:
        """Return this step's effects, treating every log record as durable immediately."""
        total, self.pickled = Effects(), b""
        while effects := super().take(now_ns):
            total.send += effects.send + effects.send_durable
            total.apply += effects.apply
            if effects.write:
                self.records += len(effects.write)
                self.persisted(now_ns, self.records)
        return total

    def copy(self) -> Self:
        """Return an independent copy, by pickling, which is much faster than `copy.deepcopy`."""
        self.pickled = self.pickled or pickle.dumps(self)
        twin: Self = pickle.loads(self.pickled)  # noqa: S301 - the bytes were made a line above
        return twin


class _MinimumRng(SeededRng):
    """A random generator that always draws the lower bound of a range."""

    def between(self, low: int, high: int) -> int:
        return low


class FixedRaft(Raft):
    """Raft without randomized timeouts: every node uses the minimum."""

    stream_type = _MinimumRng
