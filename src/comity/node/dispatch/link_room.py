"""Makes large proxied requests wait while the link to their sender is full.

As in `comity.node.clients.output_room`, the reply is discarded, and the read runs again in its turn.
Writes that are expected to have large replies wait before they start.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.runtime.context import NodeContext
from comity.node.runtime.request_memory import MEDIUM_BYTES, SMALL_BYTES, Use
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

QUEUE_DIVISOR = 4
"""Large replies may fill a link's queue divided by this. Medium ones may fill twice as much."""
POLL_NS = 2 * MILLISECOND_NS
PATIENCE_NS = SECOND_NS
"""A line that has not advanced for this long may use the room of the medium replies."""


@dataclass(eq=False)
class _Line[Read]:
    advanced_ns: int = 0
    waiting: deque[tuple[Read, int]] = field(default_factory=deque)
    called: dict[Read, int] = field(default_factory=dict)
    """The reads that run again, each with the size of its replies."""


class LinkRoom[Read]:
    """The reads that wait for the link to each peer. `run_again` executes one."""

    def __init__(self, context: NodeContext, run_again: Callable[[Read], None]) -> None:
        self._context, self._run_again = context, run_again
        self._lines: dict[int, _Line[Read]] = {}
        self._timer = context.timers.register(TimerId.LINK_ROOM, self._call_next)
        links = context.flow.links
        context.memory.track(Use.TRANSIT, lambda: sum([link.queued_bytes for link in links.values()]))

    @property
    def waiting(self) -> list[Read]:
        """The reads in all lines."""
        return [read for line in self._lines.values() for read, _ in line.waiting]

    def _queued_bytes(self, peer: int) -> int:
        context = self._context
        link, unqueued = context.flow.links.get(peer), context.frames.get(peer, ())
        return 0 if link is None else link.queued_bytes + sum([len(body) for _, _, body in unqueued])

    def _limit_bytes(self) -> int:
        context = self._context
        return min(context.bounds.forwarded_bytes, context.memory.share(Use.TRANSIT)) // QUEUE_DIVISOR

    def has_room(self, peer: int, reply_bytes: int) -> bool:
        """Return whether replies of this size may be sent to a peer without waiting."""
        if reply_bytes <= SMALL_BYTES:
            return True
        if reply_bytes <= MEDIUM_BYTES:
            return self._queued_bytes(peer) <= 2 * self._limit_bytes()
        is_first = peer not in self._lines or not self._lines[peer].waiting
        return is_first and self._queued_bytes(peer) <= self._limit_bytes()

    def is_backlogged(self, peer: int) -> bool:
        """Return whether a large reply would have to queue behind others for long."""
        return self._queued_bytes(peer) > MEDIUM_BYTES

    def reserve(self, peer: int, request: Read, reply_bytes: int) -> bool:
        """Keep room until `end_turn` for replies that cannot be produced again. Return False if full."""
        line = self._lines.setdefault(peer, _Line())
        if request not in line.called:
            room = self._limit_bytes() * (2 if reply_bytes <= MEDIUM_BYTES else 1) - sum(line.called.values())
            if self._queued_bytes(peer) > room or not self.has_room(peer, reply_bytes):
                return False
            line.called[request] = reply_bytes
        return True

    def end_turn(self, peer: int, read: Read) -> bool:
        """Record that a read has its replies. Return whether it has waited, and room was kept for them."""
        return peer in self._lines and self._lines[peer].called.pop(read, None) is not None

    def wait(self, peer: int, read: Read, reply_bytes: int) -> None:
        """Put a read in line."""
        line = self._lines.setdefault(peer, _Line())
        if not line.waiting:
            line.advanced_ns = self._context.now_ns
        line.waiting.append((read, reply_bytes))
        self._timer.advance(self._context.now_ns + POLL_NS)

    def _call_next(self) -> None:
        now_ns, limit = self._context.now_ns, self._limit_bytes()
        for peer, line in list(self._lines.items()):
            used = self._queued_bytes(peer) + sum(line.called.values())
            if now_ns - line.advanced_ns >= PATIENCE_NS:
                used = self._queued_bytes(peer) - limit  # The called reads may be for a shard that has hung.
            while line.waiting and used <= limit:
                read, reply_bytes = line.waiting.popleft()
                line.called[read], line.advanced_ns = reply_bytes, now_ns
                used += reply_bytes
                self._run_again(read)
            if not (line.waiting or line.called):
                del self._lines[peer]
        has_waiting = any(line.waiting for line in self._lines.values())
        self._timer.set(now_ns + POLL_NS if has_waiting else NEVER)
