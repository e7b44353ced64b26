"""The directions of TCP connections, which keep their bytes in order and hold them while a link is cut."""

import random
from collections import deque
from collections.abc import Callable
from enum import Enum
from functools import cached_property
from typing import Protocol

from comity.blocks.programs.core.selection import Selection, Strike
from comity.blocks.programs.net.traffic import Tap, Traffic
from comity.blocks.programs.process.lives import Machine
from comity.simulator.runtime.event_loop import EventLoop
from comity.units import MICROSECOND_NS, MILLISECOND_NS, SECOND_NS

SEGMENT_BYTES = 64 << 10
SPLIT_SHARE = 0.05
"""The share of writes that arrive in two parts, as a reader must expect."""
SLOW_SHARE = 0.02
"""The share of segments that take milliseconds."""
LOST_SHARE = 0.25
"""The share of replies that are lost while that fault lasts."""
SILENCES_S = (0, 0, 0, 1, 4, 15)
"""How long a connection that has lost a reply stays silent before it breaks."""


class Signal(Enum):
    """What a pipe carries besides bytes."""

    EOF = "eof"
    RESET = "reset"


class End(Protocol):
    """One end of a connection."""

    def on_arrival(self) -> None:
        """Handle that its incoming pipe has something to take."""

    def on_taken(self) -> None:
        """Handle that the other end has taken bytes."""

    def on_stall(self, *, has_ended: bool) -> None:
        """Handle that what it has sent has begun or ceased to wait for the link."""


class Links:
    """The state that all pipes share."""

    def __init__(self, world: EventLoop, seed: int, record: Callable[[str], None]) -> None:
        self.world, self._record = world, record
        self.random = random.Random(f"{seed} links")
        self.selection, self.traffic = Selection(), Traffic(world)
        self.loser: Strike | None = None
        """The fault that loses replies until `lossy_until_ns`."""
        self.lossy_until_ns = 0
        self.single_losers: dict[str, Strike] = {}
        """The faults that each wait to lose one reply, by the name of its client."""
        self.lost_replies = 0
        self.silent_until_ns = 0
        """When the last silent connection breaks at the latest."""
        self.longest_silence_ns = 0
        self.clients: dict[str, None] = {}
        """The processes that have been sent a reply in this run."""
        self.stalled: dict[Pipe, None] = {}

    def latency_ns(self) -> int:
        """Draw the time that a segment takes."""
        most_ns = 5 * MILLISECOND_NS if self.random.random() < SLOW_SHARE else 400 * MICROSECOND_NS
        return 50 * MICROSECOND_NS + int(self.random.random() * most_ns)

    def lose_reply(self, server: str, client: str) -> int | None:
        """Decide the fate of a reply: None if it arrives, or else the time until its connection breaks."""
        now_ns, self.clients[client] = self.world.now_ns, None
        loser = self.single_losers.get(client, self.loser if now_ns < self.lossy_until_ns else None)
        if loser is None or loser.random.random() >= LOST_SHARE:
            return None
        self.single_losers.pop(client, None)
        most_ns = max(0, min(self.longest_silence_ns, self.silent_until_ns - now_ns))
        silence_ns = min(loser.random.choice(SILENCES_S) * SECOND_NS, most_ns)
        if not loser.admit_loss():
            return None
        self.lost_replies += 1
        fate = f"is silent for {silence_ns / SECOND_NS:.3g} s" if silence_ns else "breaks"
        self._record(f"lose a reply from {server} to {client}, whose connection {fate}")
        return silence_ns

    def power_on(self, machine: Machine) -> None:
        """Let a machine answer again, if it was off."""
        if machine.is_off:
            machine.is_off = False
            self.retry()

    def retry(self) -> None:
        """Deliver what has waited for a link that is no longer cut."""
        stalled, self.stalled = self.stalled, {}
        for pipe in stalled:
            pipe.deliver()


def is_cut(one: Machine, other: Machine) -> bool:
    """Return whether nothing passes between two machines."""
    return one is not other and bool(one.cuts or other.cuts or one.is_off or other.is_off)


class Pipe:
    """Carries bytes from `sender` to `receiver`, which attach themselves."""

    def __init__(self, links: Links, source: Machine, target: Machine) -> None:
        self._links, self._source, self._target = links, source, target
        self.world, self._power_losses = links.world, source.power_losses
        self.sender: End | None = None
        self.receiver: End | None = None
        self.requests: Pipe | None = None
        """The opposite direction, if this one carries a server's replies."""
        self.untaken_bytes = 0
        self.arrived: deque[bytes | Signal] = deque()
        self._due: list[bytes | Signal] = []
        self._last_due_ns = 0
        self._is_broken = self._has_gap = False
        self.stalled_since_ns: int | None = None

    @property
    def is_cut(self) -> bool:
        """Whether nothing passes for now."""
        return is_cut(self._source, self._target)

    @property
    def has_lost_sender(self) -> bool:
        """Whether the sender's machine has lost power since the connection began."""
        return self._source.power_losses != self._power_losses

    @cached_property
    def tap(self) -> Tap:
        """What records the client's commands, if this one carries them."""
        return Tap(self._links.traffic, self._target.name)

    def send(self, item: bytes | Signal) -> None:
        """Put bytes or a signal on its way."""
        links = self._links
        if self.requests is None and isinstance(item, bytes):
            self.tap.sent(self._source.name, item)
        if self._is_broken or self.has_lost_sender:
            return
        if isinstance(item, Signal):
            self._schedule(item)
            return
        if self.requests is not None and self._source is not self._target:
            silence_ns = links.lose_reply(self._source.name, self._target.name)
            if silence_ns is not None:
                self.break_after(silence_ns)
                self.requests.break_after(silence_ns)
                return
        links.world.trace(item)
        self.untaken_bytes += len(item)
        first = links.random.randrange(len(item)) if links.random.random() < SPLIT_SHARE else 0
        for part in (item[:first], item[first:]):
            for start in range(0, len(part), SEGMENT_BYTES):
                self._schedule(part[start : start + SEGMENT_BYTES])

    def delay(self, delay_ns: int) -> None:
        """Let nothing new arrive for a time."""
        self._last_due_ns = max(self._last_due_ns, self.world.now_ns + delay_ns)

    def refuse(self) -> None:
        """Answer for a connection that the sender's machine does not have."""
        if not self._is_broken:
            self._schedule(Signal.RESET)

    def drop_stalled(self) -> None:
        """Give up what waits for the link. Nothing but a reset may follow such a gap."""
        if self.stalled_since_ns is not None:
            self._has_gap, self.stalled_since_ns = True, None

    def break_after(self, delay_ns: int) -> None:
        """Carry nothing new, and then reset the receiver."""
        self._is_broken = True
        self._schedule(Signal.RESET, delay_ns)

    def _schedule(self, item: bytes | Signal, delay_ns: int = 0) -> None:
        world = self._links.world
        self._last_due_ns = max(self._last_due_ns, world.now_ns + delay_ns + self._links.latency_ns())
        world.at(self._last_due_ns, self._come_due, item)

    def _come_due(self, item: bytes | Signal) -> None:
        self._due.append(item)
        self.deliver()

    def deliver(self) -> None:
        """Let what is due arrive, unless the link is cut."""
        if self._has_gap or self.has_lost_sender:
            self._due = [item for item in self._due if item is Signal.RESET]
        if not self._due:
            return
        if self.is_cut:
            self._stall()
            return
        if self.stalled_since_ns is not None:
            self.stalled_since_ns = None
            if self.sender is not None:
                self.sender.on_stall(has_ended=True)
        self.arrived += self._due
        self._due.clear()
        if self.receiver is not None:
            self.receiver.on_arrival()

    def _stall(self) -> None:
        self._links.stalled[self] = None
        if self.stalled_since_ns is None:
            self.stalled_since_ns = self.world.now_ns
            if self.sender is not None:
                self.sender.on_stall(has_ended=False)

    def release(self, data: bytes) -> None:
        """Make room for the bytes that the receiver has read."""
        self.untaken_bytes -= len(data)
        if self.requests is not None:
            self.requests.tap.received(data)
        if self.sender is not None:
            self.sender.on_taken()
