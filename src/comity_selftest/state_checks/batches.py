"""A node's batches are executed once and in order, and not behind a freeze or under a settled ticket."""

from dataclasses import dataclass, field

import msgspec

from comity.store.payloads.batches import Batch
from comity.store.sessions.tickets import FENCED
from comity_selftest.state_checks.steps import broken

Ticket = tuple[bytes, int]
"""A channel and a sequence number."""


@dataclass
class Batches:
    """What one group has executed."""

    frozen_version: int = 0
    last: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The incarnation and sequence of each node's last batch that was executed or rejected."""
    executed: dict[Ticket, int] = field(default_factory=dict)
    """How many commands of a request have a reply, up to the last that was executed under its ticket."""
    settled: set[Ticket] = field(default_factory=set)
    settling: list[tuple[list[bytes], bytes]] = field(default_factory=list)
    """The COMITY.SETTLE commands of the batch that is running, with their replies."""

    def inherit(self, source: Batches) -> None:
        """Take over the tickets of a group whose keys have moved here."""
        self.settled |= source.settled

    def on_executed(self, batch: Batch, frozen_version: int) -> None:
        """Check a batch whose commands have run. `frozen_version` is that from before them."""
        incarnation, sequence = self.last.get(batch.origin, (0, 0))
        if (batch.incarnation, batch.sequence) <= (incarnation, sequence):
            broken("exactly-once", f"{_name_of(batch)} ran after batch {sequence} of {incarnation}")
        if batch.after > (sequence if incarnation == batch.incarnation else 0):
            broken("order", f"{_name_of(batch)} ran before batch {batch.after}")
        if batch.version < frozen_version:
            broken("migration", f"{_name_of(batch)} ran after a freeze, with an older catalogue")
        self.last[batch.origin] = batch.incarnation, batch.sequence

    def on_rejected(self, batch: Batch) -> None:
        """Note that the origin is told that a batch was not executed. It must not run later."""
        position = batch.incarnation, batch.sequence
        self.last[batch.origin] = max(position, self.last.get(batch.origin, position))

    def on_ticket_replies(self, batch: Batch, replies: list[bytes]) -> None:
        """Check the replies to an executed batch, and its settlements, in the order of its commands."""
        settling, self.settling = self.settling, []
        for record in batch.ticket_records:
            earlier = batch.commands[: record.at]
            while settling and settling[0][0] in earlier:
                self._on_settled(*settling.pop(0))
            ticket = record.channel, record.sequence
            own = replies[record.at : record.at + (record.count or 1)]
            count = len(own) - own.count(FENCED)
            if count and ticket in self.settled:
                broken("exactly-once", f"a command ran under the settled ticket {ticket}")
            if count and record.count:
                self.executed[ticket] = record.position + len(record.replies) + count
        for args, reply in settling:
            self._on_settled(args, reply)

    def _on_settled(self, args: list[bytes], reply: bytes) -> None:
        """Check COMITY.SETTLE. Its sender executes all commands again for which it gets no reply."""
        ticket = args[1], int(args[2])
        self.settled.add(ticket)
        if reply.startswith(b"$"):
            replies = msgspec.msgpack.decode(reply[reply.index(b"\n") + 1 : -2])
            if replies is not None and len(replies) < self.executed.get(ticket, 0):
                broken("exactly-once", f"the ticket {ticket} was settled without an executed command")


def _name_of(batch: Batch) -> str:
    return f"batch {batch.sequence} of node {batch.origin} in incarnation {batch.incarnation}"
