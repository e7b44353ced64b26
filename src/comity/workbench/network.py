"""Carries lines as they were printed: only the envelope is read, and nothing is encoded again.

Clients sit beside their nodes, for a delay there would hide stale reads. Services are as far away as nodes,
but always reachable.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from heapq import heappop, heappush

import msgspec

from comity.replica import SeededRng
from comity.workbench.messages import (
    OVERHEAD_BYTES,
    UNREADABLE,
    Message,
    Misbehaved,
    envelope_of,
    nonsense,
    printable,
)
from comity.workbench.services import SERVICES
from comity.workbench.settings import DISTRIBUTIONS, NEVER, Settings

GRAIN_NS = 100_000
"""Delays end at multiples of this, so that many messages share one place in the heap."""
CLOCK = "clock"
"""The sender of ticks, where time is virtual."""


class Link(msgspec.Struct):
    """One direction between two addresses."""

    kind: str
    """nodes, clients or services."""
    latency_ns: float
    lossy: bool
    stream: SeededRng
    """Its own, so that the fate of its nth message does not depend on other links."""
    sent: int = 0


class Network:
    """Everything that is on its way, and what has not been read yet."""

    def __init__(self, settings: Settings, clients: Collection[str]) -> None:
        self.settings = settings
        self.inboxes = {name: bytearray() for name in settings.names}
        """What has arrived at each node. The shell deletes what it has written."""
        self.links: dict[str, dict[str, Link]] = {name: {} for name in (*self.inboxes, *clients, *SERVICES)}
        self.loss = 0.0
        self.cut: set[tuple[str, str]] = set()
        self.down: set[str] = set()
        self.dropped: Counter[str] = Counter()
        self.journal: list[Message] = []
        self.to_clock: list[Message] = []
        self.late_ns = 0
        """The most by which a message was handed over later than it was due."""
        self._journal_room = settings.bounds.journal_bytes
        self._due: dict[int, list[Message]] = {}
        self._times: list[int] = []
        self._flying_bytes = 0

    @property
    def deadline_ns(self) -> int:
        """When the next message arrives."""
        return self._times[0] if self._times else NEVER

    def send(self, now_ns: int, sender: str, lines: Iterable[bytes]) -> None:
        """Take what somebody printed. Raises `Misbehaved`."""
        links, draw = self.links[sender], DISTRIBUTIONS[self.settings.distribution]
        for line in lines:
            try:
                envelope = envelope_of(line if line.isascii() else line.decode())
            except UNREADABLE as error:
                raise nonsense(sender, line, error) from None
            receiver = envelope.dest
            message = Message(sender, receiver, line, now_ns, now_ns)
            if envelope.src not in self.links:
                raise self._unknown(message, "src")
            if (link := links.get(receiver)) is None:
                if receiver == CLOCK and self.settings.clock == "virtual":
                    self.to_clock.append(message)
                    continue
                link = links[receiver] = self._link(message)
            link.sent += 1
            size = len(line) + OVERHEAD_BYTES
            if self._journal_room > 0:
                self._journal_room -= size
                self.journal.append(message)
            if link.latency_ns:
                due_ns = now_ns + int(link.latency_ns * draw(link.stream))
                message.due_ns = due_ns + -due_ns % GRAIN_NS
            if self.loss and link.lossy and link.stream.unit() < self.loss:
                self._drop(message, "loss")
            elif self.cut and (sender, receiver) in self.cut:
                self._drop(message, "partition")
            else:
                self._flying_bytes += size
                if (together := self._due.get(message.due_ns)) is None:
                    together = self._due[message.due_ns] = []
                    heappush(self._times, message.due_ns)
                together.append(message)
        if self._flying_bytes > self.settings.bounds.waiting_bytes:
            raise self._flood("are in flight")

    def deliver(self, now_ns: int) -> list[Message]:
        """Put what is due into the inboxes of nodes, and return what is due for clients and services."""
        rest = []
        self.late_ns = max(self.late_ns, now_ns - self.deadline_ns)
        while self.deadline_ns <= now_ns:
            for message in self._due.pop(heappop(self._times)):
                self._flying_bytes -= len(message.line) + OVERHEAD_BYTES
                if (inbox := self.inboxes.get(message.receiver)) is None:
                    rest.append(message)
                elif message.receiver in self.down and message.sender in self.inboxes:
                    self._drop(message, "kill")
                else:
                    inbox += message.line
                    inbox += b"\n"
        if sum(map(len, self.inboxes.values())) > self.settings.bounds.waiting_bytes:
            fullest = max(self.inboxes, key=lambda name: len(self.inboxes[name]))
            raise self._flood(f"are unread, most of them by {fullest}")
        return rest

    def sent(self, sender: str, kind: str) -> int:
        """How many messages it has sent over links of that kind."""
        return sum(link.sent for link in self.links[sender].values() if link.kind == kind)

    def _drop(self, message: Message, reason: str) -> None:
        message.dropped = reason
        self.dropped[reason] += 1

    def _link(self, message: Message) -> Link:
        if message.receiver not in self.links:
            raise self._unknown(message, "dest")
        ends = {message.sender, message.receiver}
        kind = "nodes" if ends <= self.inboxes.keys() else "services" if ends & SERVICES.keys() else "clients"
        far = kind != "clients" and len(ends) == 2
        stream = SeededRng(self.settings.seed, f"{message.sender} to {message.receiver}")
        return Link(kind, far * self.settings.latency_ms * 1e6, far and kind == "nodes", stream)

    def _unknown(self, message: Message, field: str) -> Misbehaved:
        return Misbehaved(
            message.sender,
            f"sent a message whose {field} does not exist:\n  {printable(message.line)}\nValid names "
            f"are the nodes listed in init, the clients, and {', '.join(SERVICES)}.",
        )

    def _flood(self, where: str) -> Misbehaved:
        sent = {name: self.sent(name, "nodes") + self.sent(name, "services") for name in self.inboxes}
        loudest = max(sent, key=sent.__getitem__)
        return Misbehaved(
            loudest,
            f"flooded the network: it sent {sent[loudest]:,} messages, and more than "
            f"{self.settings.bounds.waiting_bytes:,} bytes {where}.\nCheck whether it forwards "
            "duplicates or retries without a delay.",
        )
