"""Makes the messages that a peer was not given known to a majority of the voters, before PUBLISH replies.

Each voter is a `witness`. One report about a peer is under way at a time, and later gaps form the next.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from comity.node.commands.pubsub.channel_history import ChannelHistory
from comity.node.commands.pubsub.witness import Witness
from comity.node.groups.peers import Peers
from comity.node.groups.processes.outbox import Message
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import encode
from comity.node.runtime.messages.publication import KIND_GAP_REPORT, GapAck, GapReport
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

RESEND_NS = 100 * MILLISECOND_NS


@dataclass(eq=False)
class _Report[Waiter]:
    number: int
    expires_ns: int
    waiters: list[Waiter] = field(default_factory=list)
    missed: ChannelHistory = field(default_factory=ChannelHistory)
    witnesses: set[int] = field(default_factory=set)


@dataclass(eq=False)
class GapReports[Waiter]:
    """The reports of one node that no majority has acknowledged yet."""

    context: NodeContext
    peers: Peers
    witness: Witness
    on_witnessed: Callable[[Waiter], None]
    may_wait: Callable[[Waiter], bool]
    """Returns whether a waiter stays for another request timeout."""
    on_expired: Callable[[Waiter], bool]
    """Called again at each tick until it returns True."""
    _reports: defaultdict[int, deque[_Report[Waiter]]] = field(default_factory=lambda: defaultdict(deque))
    """For each peer, the report that is under way, and the next."""
    _expired: list[Waiter] = field(default_factory=list)
    _count: int = 0
    has_expired: bool = False
    """Whether a report has timed out since a majority last acknowledged one."""

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.GAP_REPORTS, self._tick)

    @property
    def is_waiting(self) -> bool:
        """Whether a report is under way."""
        return any(self._reports.values())

    def add(self, peer: int, message: Message, published_ns: int, waiter: Waiter) -> None:
        """Report that a peer does not get a message."""
        reports, context = self._reports[peer], self.context
        if len(reports) < 2:
            self._count += 1
            reports.append(_Report(self._count, NEVER))
        # The wait for the peer counts toward the deadline, but the voters always get time to answer.
        due_ns = context.deadlines.started_ns(published_ns) + context.request_timeout_ns
        reports[-1].expires_ns = min(reports[-1].expires_ns, max(due_ns, context.now_ns + RESEND_NS))
        reports[-1].missed.add(message.channel, message.sharded, published_ns)
        reports[-1].waiters.append(waiter)
        if len(reports) == 1:
            self._timer.advance(context.now_ns + RESEND_NS)
            self._send(peer, reports[0])

    def _send(self, peer: int, report: _Report[Waiter]) -> None:
        context, voters = self.context, self.witness.voters
        missed = report.missed.report(context.now_ns)
        message = GapReport(context.incarnation, report.number, peer, missed)
        for voter in voters:
            if voter != context.node and voter not in report.witnesses and voter in self.peers.up:
                context.send(voter, 0, KIND_GAP_REPORT, encode(message))
        if context.node in voters and context.node not in report.witnesses:
            self.witness.record(context.node, message, partial(self.on_ack, context.node, 0))
        self._end_if_witnessed(peer)

    def on_ack(self, voter: int, number: int, ack: GapAck) -> None:
        """Count a witness."""
        reports = self._reports[ack.node]
        if reports and (ack.incarnation, ack.number) == (self.context.incarnation, reports[0].number):
            reports[0].witnesses.add(voter)
            self._end_if_witnessed(ack.node)

    def _end_if_witnessed(self, peer: int) -> None:
        reports, voters = self._reports[peer], self.witness.voters
        if reports and 2 * len(reports[0].witnesses.intersection(voters)) > len(voters):
            self.has_expired = False
            for waiter in reports.popleft().waiters:
                self.on_witnessed(waiter)
            if reports:
                self._send(peer, reports[0])

    def on_link_down(self, voter: int) -> None:
        """Ask a witness again, because it may restart and forget what it has acknowledged."""
        for reports in filter(None, self._reports.values()):
            reports[0].witnesses.discard(voter)

    def _expire(self, report: _Report[Waiter]) -> None:
        self.has_expired = True
        waiters, report.waiters = report.waiters, []
        for waiter in waiters:
            (report.waiters if self.may_wait(waiter) else self._expired).append(waiter)
        report.expires_ns = self.context.now_ns + self.context.request_timeout_ns

    def _tick(self) -> None:
        now_ns = self.context.now_ns
        for peer, reports in self._reports.items():
            for report in [each for each in reports if each.expires_ns <= now_ns]:
                self._expire(report)
                if not report.waiters:
                    reports.remove(report)
            if reports:
                self._send(peer, reports[0])
        self._expired = [each for each in self._expired if not self.on_expired(each)]
        self._timer.set(now_ns + RESEND_NS if self._expired or self.is_waiting else NEVER)
