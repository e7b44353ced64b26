"""The state shared by all components of a Paxos replica."""

from typing import Any

import msgspec

from comity.protocols.paxos.ballots import Counter
from comity.protocols.paxos.options import PaxosOptions
from comity.protocols.paxos.quorums import QuorumConfig
from comity.protocols.paxos.rtt import QuorumRtt
from comity.protocols.paxos.timers import Timers
from comity.replica import CoreContext, NodeId, View, within_reach
from comity.replica.registers import DurabilityTracker, Report

MAX_BALLOTS_PER_MS = 1000
"""An upper bound on the rate at which a replica uses ballots."""
RESTART_BALLOTS_PER_MS = MAX_BALLOTS_PER_MS // 10
"""Faster than a proposer uses ballots, and slow enough that peers with other clocks find them plausible."""

RESERVED_BALLOTS_KEY = b"b"
"""The storage key of the upper bound of the reserved ballot counters. Client keys start with b"k"."""
BALLOT_FLOOR_KEY = b"f"
"""The storage key of the ballot counter that a proposal for an absent key must exceed."""
VIEW_KEY = b"v"
SETTLED_EPOCH_KEY = b"s"
"""The storage key of the highest epoch for which this replica has finished migrating its registers."""
WIPING_EPOCH_KEY = b"w"
"""The storage key of the epoch in which this replica began to delete the registers of an earlier membership.
It holds 0 once they are gone.
"""

encode = msgspec.msgpack.Encoder().encode
_number = msgspec.msgpack.Decoder(int).decode
"""The decoder of a stored integer."""
_view = msgspec.msgpack.Decoder(View).decode
"""The decoder of the stored view."""


class SharedState:
    """A Paxos replica's shared storage, ballot counter, quorum configuration, timers and RTT estimates."""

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
        """The replica's event counters, dropped-message counters and recent events."""
        self.counter = Counter(
            self.first_counter(self.load_int(RESERVED_BALLOTS_KEY)), options.reserve_ballots
        )
        """The source of this replica's ballot numbers."""
        self.quorums = QuorumConfig(context.node, disk.recovered(VIEW_KEY, _view, View(0, ())))
        self.quorums.wiping_epoch = self.load_int(WIPING_EPOCH_KEY)
        self.timers = Timers()
        self.rtt = QuorumRtt(options, self.quorums)

    def load_int(self, name: bytes) -> int:
        """Return the integer stored under metadata key `name`, or 0. Raises `UnusableRecord` if corrupt."""
        return self.disk.recovered(name, _number, 0)

    def first_counter(self, recovered: int) -> int:
        """Return the ballot counter to start from after a restart: the `recovered` upper bound of the
        reservation, since any lower value may have been used.

        An old copy of the disk has forgotten later ballots. A quorum of such copies would choose a value that
        a newer replica then outranks, so the clock gives a second bound.
        """
        if self.context.may_be_old_copy:
            return max(recovered, self.context.wall_ms() * RESTART_BALLOTS_PER_MS)
        return recovered

    def reserve_ballots(self) -> None:
        """Reserve another block of ballots on disk if the current one is running out."""
        if bound := self.counter.bound_to_write():
            self.disk.put(RESERVED_BALLOTS_KEY, encode(bound))
            self.counter.on_reservation_written(self.disk.turn)

    def observe_counter(self, sender: NodeId, message: Any, counter: int) -> bool:
        """Raise our ballot counter to a peer's. Drop the message and return False if `counter` is
        implausible.
        """
        own = self.counter.value
        if counter > own:
            if not within_reach(counter, own, self.context.wall_ms(), MAX_BALLOTS_PER_MS):
                self.report.drop(sender, message, "a ballot ahead of time")
                return False
            self.counter.advance_past(counter)
        return True
