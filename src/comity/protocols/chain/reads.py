"""Reads that wait for other replicas of the chain (Terrace & Freedman 2009, section 2.3: apportioned
queries).

There is one question for all the reads of a turn. Those that come while it is out wait for the next.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from comity.protocols.chain.messages import ReadIndex, ReadIndexReply
from comity.protocols.chain.options import ChainOptions
from comity.protocols.chain.position import OUT, Chain
from comity.replica import NEVER, REASON_NO_LEADER, NodeId, ReadAt, Refused, Reply, RequestId


class Waiting(msgspec.Struct, frozen=True):
    """A read that could not be answered at once."""

    request: RequestId
    clean: bool
    """Whether this replica knew what was committed when it came."""
    deadline_ns: int


class VersionQueries:
    """What other replicas are asked about reads, and what they answered."""

    def __init__(self, chain: Chain, options: ChainOptions, number: int) -> None:
        self.chain, self.disk, self.options = chain, chain.disk, options
        self.waiting: list[Waiting] = []
        self.asked: list[Waiting] = []
        """The batch that others were asked about."""
        self.number = number
        """The number of that batch. No earlier life of this replica used the same, so a late answer
        to one of those cannot be taken for ours."""
        self.answers: dict[NodeId, bool] = {}
        """Whom it was asked about it, and whether he has answered."""
        self.everyone = False
        """Whether that is everyone, because there was no lease."""
        self.index = -1
        """The tail's answer, -1 for none yet."""
        self.retry_ns = NEVER
        self.clean = self.dirty = 0
        """Reads answered, by whether this replica knew what was committed."""

    def wait(self, now_ns: int, request: RequestId, clean: bool) -> None:
        """A read waits for the next question."""
        self.waiting.append(Waiting(request, clean, now_ns + self.options.read_timeout_ns))
        self.set_deadline(now_ns)

    def ask(self, now_ns: int, everyone: bool) -> None:
        """Ask about all reads that wait. With a lease the tail alone, for it knows what is committed;
        otherwise all who could be part of a later view, for that none of them is."""
        place = self.chain.place
        self.asked, self.waiting = self.waiting, []
        self.number += 1
        self.index = -1
        self.everyone = everyone
        nodes = self.chain.grantors() if everyone else () if place.is_tail else (place.tail,)
        self.answers = {}
        self.send(nodes)
        self.set_deadline(now_ns)

    def send(self, nodes: Iterable[NodeId]) -> None:
        """Ask these about the batch."""
        message = ReadIndex(self.chain.epoch, self.number)
        for node in nodes:
            self.answers[node] = False
            self.disk.send(node, message)

    def hear(self, sender: NodeId, message: ReadIndexReply) -> None:
        """The sender is still in this epoch; the tail says what is committed. A later view may be made of
        those who joined, too: they are asked as well."""
        self.answers[sender] = True
        if sender == self.chain.place.tail:
            self.index = message.index
            if self.everyone:
                self.send([node for node in message.counted if node not in {*self.answers, self.chain.node}])

    @property
    def answered(self) -> bool:
        """Whether the view was surely in force after these reads had come."""
        return bool(self.asked) and all(self.answers.values())

    def answer(self, now_ns: int, index: int) -> None:
        """The reads that were asked about may be answered at this index."""
        asked, self.asked, self.answers = self.asked, [], {}
        for read in asked:
            self.disk.effects.reply.append(Reply(read.request, ReadAt(index)))
            self.clean += read.clean
            self.dirty += not read.clean
        self.set_deadline(now_ns)

    # -- time and views

    def set_deadline(self, now_ns: int) -> None:
        """When to ask again, or to give up."""
        oldest_ns = min(
            (reads[0].deadline_ns for reads in (self.asked, self.waiting) if reads), default=NEVER
        )
        self.retry_ns = min(oldest_ns, now_ns + self.options.retry_ns if self.asked else NEVER)

    def wake(self, now_ns: int) -> None:
        """No answer: refuse what waited too long, ask again about the same batch, so that an answer to
        either will do."""
        late = [read for read in (*self.asked, *self.waiting) if read.deadline_ns <= now_ns]
        self.refuse(late, "the chain's membership could not be confirmed")
        self.asked = [read for read in self.asked if read.deadline_ns > now_ns]
        self.waiting = [read for read in self.waiting if read.deadline_ns > now_ns]
        if self.asked:
            self.send([node for node, answered in self.answers.items() if not answered])
        else:
            self.answers = {}
        self.set_deadline(now_ns)

    def move(self, now_ns: int) -> None:
        """Another view: reads that wait are asked about in that one, or refused."""
        self.waiting, self.asked, self.answers = [*self.asked, *self.waiting], [], {}
        if self.chain.place.role is OUT:
            self.refuse(self.waiting, "this node was removed from the chain")
            self.waiting = []
        self.set_deadline(now_ns)

    def refuse(self, reads: list[Waiting], detail: str) -> None:
        """Nobody can answer these."""
        for read in reads:
            self.disk.effects.reply.append(Reply(read.request, Refused(REASON_NO_LEADER, detail)))

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if bool(self.asked or self.waiting) != (self.retry_ns != NEVER):
            return "reads wait without a deadline, or a deadline without reads"
        return "others are asked about no reads" if self.answers and not self.asked else ""
