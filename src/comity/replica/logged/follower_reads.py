"""Linearizable reads of a follower's clients: it asks its leader at which index they may be answered."""

from __future__ import annotations

from collections.abc import Callable

from comity.replica.core import NEVER
from comity.replica.effects import REASON_NO_LEADER, NodeId, ReadAt, Refused, Reply, RequestId
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.messages import ReadIndex

READ_WAIT_NS = 5_000_000_000
"""The longest that a follower asks about the same reads: clients wait no longer by default, and a host
asks anew for what is wanted still."""


class ReadIndexClient:
    """One question for all reads that wait. Those that come while it is out wait for the next."""

    def __init__(
        self,
        disk: DurabilityTracker,
        question: Callable[..., ReadIndex],
        number: int,
        retry_ns: int,
        least_wait_ns: int,
    ) -> None:
        self.disk = disk
        self.question = question
        self.number = number
        """It names the batch. It starts where no earlier life of this replica did, so that no late answer
        to one of those is taken for an answer to this."""
        self.first_retry_ns, self.least_wait_ns = retry_ns, least_wait_ns
        self.waiting: list[RequestId] = []
        self.asked: list[RequestId] = []
        """The reads that the leader was asked about."""
        self.asked_ns = 0
        """When it was asked about them first."""
        self.interval_ns = 0
        self.retry_ns = self.expiry_ns = NEVER
        """When it is asked again, and when the reads are refused."""
        self.patience_ns = least_wait_ns
        """How long an answer is waited for."""

    def ask(self, now_ns: int, term: int, leader: NodeId) -> None:
        """At the end of a turn: ask about the reads that wait, unless a question is out."""
        if self.waiting and not self.asked:
            self.asked, self.waiting = self.waiting, []
            self.number += 1
            self.asked_ns, self.interval_ns = now_ns, self.first_retry_ns
            self.expiry_ns = now_ns + self.patience_ns
            self._send(now_ns, term, leader)

    def _send(self, now_ns: int, term: int, leader: NodeId) -> None:
        self.retry_ns = min(now_ns + self.interval_ns, self.expiry_ns)
        self.disk.send(leader, self.question(term, self.number))

    def wake(self, now_ns: int, term: int, leader: NodeId) -> None:
        """No answer: ask again about the same batch, so that an answer to either will do, less often each
        time; or give up. Then the leader may just be far away, so the next batch is given twice the time.
        The host knows its clients' deadlines, and asks again until then."""
        if now_ns >= self.expiry_ns:
            self.wait_for(2 * self.patience_ns)
            self.refuse("the leader is not responding")
        elif now_ns >= self.retry_ns:
            self.interval_ns *= 2
            self._send(now_ns, term, leader)

    def wait_for(self, wait_ns: int) -> None:
        """Wait so long for answers, within bounds. Safety does not rest on it: only an answer to this very
        batch is believed, and a leader that is gone is noticed by the election timeout all the same."""
        self.patience_ns = max(self.least_wait_ns, min(wait_ns, READ_WAIT_NS))

    def answered(self, now_ns: int, index: int) -> None:
        """The leader has answered this very batch."""
        self.wait_for(2 * (now_ns - self.asked_ns))
        outcome = ReadAt(index)
        for request in self.asked:
            self.disk.effects.reply.append(Reply(request, outcome))
        self.asked, self.retry_ns, self.expiry_ns = [], NEVER, NEVER

    def take(self) -> list[RequestId]:
        """All reads that wait or were asked about; nobody is asked about them any more."""
        taken = [*self.asked, *self.waiting]
        self.asked, self.waiting, self.retry_ns, self.expiry_ns = [], [], NEVER, NEVER
        return taken

    def refuse(self, detail: str) -> None:
        """Nobody can answer the reads that wait."""
        for request in self.take():
            self.disk.effects.reply.append(Reply(request, Refused(REASON_NO_LEADER, detail)))
