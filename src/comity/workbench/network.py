"""The simulated network. It parses only the envelope and forwards each line unchanged.

Clients have no latency to their nodes, because latency there would hide stale reads. Services have the same
latency as other nodes, but are always reachable.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from heapq import heappop, heappush

import msgspec

from comity.replica import SeededRng
from comity.workbench.messages import (
    DECODE_ERRORS,
    OVERHEAD_BYTES,
    Message,
    NodeError,
    envelope_of,
    malformed_line_error,
    printable,
)
from comity.workbench.services import SERVICES
from comity.workbench.settings import DISTRIBUTIONS, NEVER, Settings

TIME_RESOLUTION_NS = 100_000
"""Delivery times are rounded up to a multiple of this, so that many messages share one heap entry."""
CLOCK = "clock"
"""The address that sends ticks when the clock is virtual."""


class Link(msgspec.Struct):
    """A one-way link between two addresses."""

    kind: str
    """The traffic class: "nodes", "clients" or "services"."""
    latency_ns: float
    lossy: bool
    """Whether random message loss applies, which it does only between two different nodes."""
    stream: SeededRng
    """A per-link random generator, so that a message's delay and loss do not depend on traffic on other
    links.
    """
    sent: int = 0


class Network:
    """The messages in flight and the nodes' unread inboxes."""

    def __init__(self, settings: Settings, clients: Collection[str]) -> None:
        self.settings = settings
        self.inboxes = {name: bytearray() for name in settings.names}
        """The bytes delivered to each node. The I/O driver removes them as it writes them to the process."""
        self.links: dict[str, dict[str, Link]] = {name: {} for name in (*self.inboxes, *clients, *SERVICES)}
        self.loss = 0.0
        """The current probability of losing a message between two nodes."""
        self.cut_links: set[tuple[str, str]] = set()
        self.down: set[str] = set()
        """The nodes that were killed and are not yet back. Messages to them from nodes are dropped."""
        self.dropped: Counter[str] = Counter()
        self.recorded_messages: list[Message] = []
        """The run's first messages, up to `Bounds.journal_bytes`."""
        self.tick_replies: list[Message] = []
        """The nodes' replies to ticks of the virtual clock, until the I/O driver consumes them."""
        self.max_lag_ns = 0
        """The longest delay between a message's scheduled and actual delivery."""
        self._recording_bytes_left = settings.bounds.journal_bytes
        self._messages_by_due_ns: dict[int, list[Message]] = {}
        self._due_times: list[int] = []
        self._in_flight_bytes = 0

    @property
    def deadline_ns(self) -> int:
        """Return the delivery time of the next message."""
        return self._due_times[0] if self._due_times else NEVER

    def send(self, now_ns: int, sender: str, lines: Iterable[bytes]) -> None:
        """Schedule the lines printed by `sender` for delivery, applying latency and faults. Raises
        `NodeError`.
        """
        links, draw = self.links[sender], DISTRIBUTIONS[self.settings.distribution]
        for line in lines:
            try:
                envelope = envelope_of(line if line.isascii() else line.decode())
            except DECODE_ERRORS as error:
                raise malformed_line_error(sender, line, error) from None
            receiver = envelope.dest
            message = Message(sender, receiver, line, now_ns, now_ns)
            if envelope.src not in self.links:
                raise self._unknown_address_error(message, "src")
            if (link := links.get(receiver)) is None:
                if receiver == CLOCK and self.settings.clock == "virtual":
                    self.tick_replies.append(message)
                    continue
                link = links[receiver] = self._new_link(message)
            link.sent += 1
            size = len(line) + OVERHEAD_BYTES
            if self._recording_bytes_left > 0:
                self._recording_bytes_left -= size
                self.recorded_messages.append(message)
            if link.latency_ns:
                due_ns = now_ns + int(link.latency_ns * draw(link.stream))
                message.due_ns = due_ns + -due_ns % TIME_RESOLUTION_NS
            if self.loss and link.lossy and link.stream.unit() < self.loss:
                self._drop(message, "loss")
            elif self.cut_links and (sender, receiver) in self.cut_links:
                self._drop(message, "partition")
            else:
                self._in_flight_bytes += size
                if (together := self._messages_by_due_ns.get(message.due_ns)) is None:
                    together = self._messages_by_due_ns[message.due_ns] = []
                    heappush(self._due_times, message.due_ns)
                together.append(message)
        if self._in_flight_bytes > self.settings.bounds.waiting_bytes:
            raise self._flood_error("are in flight")

    def deliver(self, now_ns: int) -> list[Message]:
        """Move due messages into the nodes' inboxes, and return the due messages for clients and services."""
        rest = []
        self.max_lag_ns = max(self.max_lag_ns, now_ns - self.deadline_ns)
        while self.deadline_ns <= now_ns:
            for message in self._messages_by_due_ns.pop(heappop(self._due_times)):
                self._in_flight_bytes -= len(message.line) + OVERHEAD_BYTES
                if (inbox := self.inboxes.get(message.receiver)) is None:
                    rest.append(message)
                elif message.receiver in self.down and message.sender in self.inboxes:
                    self._drop(message, "kill")
                else:
                    inbox += message.line
                    inbox += b"\n"
        if sum(map(len, self.inboxes.values())) > self.settings.bounds.waiting_bytes:
            fullest = max(self.inboxes, key=lambda name: len(self.inboxes[name]))
            raise self._flood_error(f"are unread, most of them by {fullest}")
        return rest

    def sent(self, sender: str, kind: str) -> int:
        """Return the number of messages that `sender` has sent over links of `kind`."""
        return sum(link.sent for link in self.links[sender].values() if link.kind == kind)

    def _drop(self, message: Message, reason: str) -> None:
        message.dropped = reason
        self.dropped[reason] += 1

    def _new_link(self, message: Message) -> Link:
        if message.receiver not in self.links:
            raise self._unknown_address_error(message, "dest")
        ends = {message.sender, message.receiver}
        kind = "nodes" if ends <= self.inboxes.keys() else "services" if ends & SERVICES.keys() else "clients"
        far = kind != "clients" and len(ends) == 2
        stream = SeededRng(self.settings.seed, f"{message.sender} to {message.receiver}")
        return Link(kind, far * self.settings.latency_ms * 1e6, far and kind == "nodes", stream)

    def _unknown_address_error(self, message: Message, field: str) -> NodeError:
        return NodeError(
            message.sender,
            f"sent a message whose {field} does not exist:\n  {printable(message.line)}\nValid names "
            f"are the nodes listed in init, the clients, and {', '.join(SERVICES)}.",
        )

    def _flood_error(self, where: str) -> NodeError:
        sent = {name: self.sent(name, "nodes") + self.sent(name, "services") for name in self.inboxes}
        busiest = max(sent, key=sent.__getitem__)
        return NodeError(
            busiest,
            f"flooded the network: it sent {sent[busiest]:,} messages, and more than "
            f"{self.settings.bounds.waiting_bytes:,} bytes {where}.\nCheck whether it forwards "
            "duplicates or retries without a delay.",
        )
