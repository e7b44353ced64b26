"""What all parts of a replica share."""

from __future__ import annotations

from typing import Any

import msgspec

from comity.protocols.paxos.ballots import Counter
from comity.protocols.paxos.options import PaxosOptions
from comity.protocols.paxos.quorums import QuorumConfig
from comity.protocols.paxos.rtt import Pace
from comity.protocols.paxos.timers import Timers
from comity.replica import CoreContext, NodeId, View, within_reach
from comity.replica.registers import DurabilityTracker, Report

BALLOTS_PER_MS = 1000
"""More than a replica draws."""

RESERVED = b"b"
"""Where the bound of ballots is stored; client keys begin with b"k"."""
FLOOR = b"f"
VIEW = b"v"
SETTLED = b"s"
WIPING = b"w"

encode = msgspec.msgpack.Encoder().encode
_number = msgspec.msgpack.Decoder(int).decode
_view = msgspec.msgpack.Decoder(View).decode


class Common:
    """The disk of a replica, its ballots, who decides, and its sense of time."""

    def __init__(
        self,
        context: CoreContext,
        options: PaxosOptions,
        disk: DurabilityTracker,
        report: Report,
    ) -> None:
        self.context = context
        self.node: NodeId = context.node
        self.options = options
        self.disk = disk
        self.report = report
        self.counter = Counter(self.first_counter(self.number(RESERVED)), options.reserve_ballots)
        self.electorate = QuorumConfig(context.node, disk.recovered(VIEW, _view, View(0, ())))
        self.electorate.wiping = self.number(WIPING)
        self.timers = Timers()
        self.pace = Pace(options, self.electorate)

    def number(self, name: bytes) -> int:
        """A number that an earlier life has stored, 0 for none. Raises `UnusableRecord`."""
        return self.disk.recovered(name, _number, 0)

    def first_counter(self, recovered: int) -> int:
        """Where the counter starts: at the bound, below which everything may have been used."""
        return recovered

    def reserve_ballots(self) -> None:
        """Set another block of ballots aside where the last one runs out."""
        if bound := self.counter.bound_to_write():
            self.disk.put(RESERVED, encode(bound))
            self.counter.written(self.disk.turn)

    def follow(self, sender: NodeId, message: Any, counter: int) -> bool:
        """Go above the counter that a peer named. One that nobody can have come to is dropped, with what it
        came in: no ballot would be left above it."""
        own = self.counter.value
        if counter > own:
            if not within_reach(counter, own, self.context.wall_ms(), BALLOTS_PER_MS):
                self.report.drop(sender, message, "a ballot ahead of time")
                return False
            self.counter.jump(counter)
        return True
