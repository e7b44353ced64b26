"""The sending side of one connection: its queues, and what is known to have arrived.

The messages of one group and kind form a stream, and keep their order. Streams take turns part by part, so a
large value delays no other group. Data is followed by a `Mark`, which the peer answers with a `Receipt`.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from comity.node.runtime.flow.lanes import MAX_CONTROL_BYTES, UNLIMITED_KINDS, Lane
from comity.node.runtime.flow.window import Sample, Window
from comity.node.runtime.messages.core import KIND_FORWARD, KIND_PUBLICATION, KIND_RELAYED, encode
from comity.node.runtime.messages.flow import KIND_MARK, KIND_PART, Mark, Part, Receipt, Serial
from comity.node.runtime.outgoing_frames import ENVELOPE_OVERHEAD_BYTES
from comity.node.runtime.turn import Envelope
from comity.replica import NEVER
from comity.units import KIB, MIB, MILLISECOND_NS

BULK_BYTES = 32 * KIB
"""A larger message always passes through the queues, and is not sent twice at a time."""
PARTS_PER_WINDOW, PART_NS = 8, 5 * MILLISECOND_NS
"""A window has this many parts, and one more for each `PART_NS` of the round trip."""
MIN_PART_BYTES, MAX_PART_BYTES = 4 * KIB, 256 * KIB
TRANSFER_SHARE = 8
"""Transfers get one in this many parts even if clients could use the whole link."""
FIRST_PROBE_NS, MAX_PROBE_NS = 100 * MILLISECOND_NS, 400 * MILLISECOND_NS
"""The backoff with which another mark is sent while no receipt arrives."""
REPLY_NS, REPLY_NS_PER_MIB = 50 * MILLISECOND_NS, 60 * MILLISECOND_NS
"""The time that a peer gets to store and answer a message that has arrived."""
SLOW_NS = 250 * MILLISECOND_NS
"""The progress of a message is reported once it has been under way for this long."""
ONWARD_HOPS = 4
"""The links that a forwarded batch may still cross. Only slow ones report its progress."""
MAX_JOURNEY_NS_PER_BYTE = 10_000
"""The longest that a write is assumed to take over all its links: to a replica, the leader and onwards."""

SMALL_REPLY_BYTES = 80 * KIB
"""Proxied replies up to this size, and that of the window, have a stream of their own, and pass large ones.
They are never split, because the peer joins only one message of a group and kind at a time.
"""

StreamId = tuple[int, int]
"""A group and a kind of message. The stream of a group's small replies has the complement of its number."""


@dataclass(eq=False, slots=True)
class Queued:
    """A message that has not been sent completely."""

    envelope: Envelope
    serial: Serial
    queued_ns: int
    lane: Lane | None = None
    """Determined only when it matters, because that may decode the message."""
    offset: int = 0


@dataclass(eq=False, slots=True)
class Stream:
    """The messages of one group and kind."""

    settled_ns: int
    """The messages from before this time have been answered or lost."""
    queue: deque[Queued] = field(default_factory=deque)
    bulk: deque[bytes | memoryview] = field(default_factory=deque)
    """The bulk messages that are queued or unconfirmed."""
    check_ns: int = NEVER
    """The start of the current check of what has arrived. It becomes `settled_ns` at `check_end_ns`."""
    check_end_ns: int = NEVER
    checked: Queued | None = None
    """The last message that the check covers, while it is queued."""
    reply_due_ns: int = 0
    """The time by which the peer should have answered the bulk messages that have arrived."""


@dataclass(eq=False, slots=True)
class Cargo:
    """What the receipt of a mark proves."""

    delivered: list[tuple[Stream, Queued]] = field(default_factory=list)
    """The bulk messages that are complete."""
    checked: list[Stream] = field(default_factory=list)
    slow_groups: dict[int, int] = field(default_factory=dict)
    """The groups whose slow messages have advanced, each with `Moving.age_ns`."""


class SentMark(NamedTuple):
    """A mark that awaits its receipt."""

    serial: Serial
    position: int
    sample: Sample
    cargo: Cargo


class Link:
    """Schedules the messages to one peer. It is discarded, with its queues, when the connection closes."""

    def __init__(
        self,
        now_ns: int,
        next_serial: Callable[[], Serial],
        lane_of: Callable[[Envelope], Lane],
        max_queued_bytes: int,
    ) -> None:
        self._max_queued_bytes = max_queued_bytes
        self._opened_ns, self._next_serial, self._lane_of = now_ns, next_serial, lane_of
        self.window = Window()
        self._streams: dict[StreamId, Stream] = {}
        self.waiting: dict[StreamId, Stream] = {}
        """The streams with queued messages, in the order of their turns."""
        self.queued_bytes = self.dropped = 0
        self._sent = self._marked = self._confirmed = 0
        """Positions in the bytes that count towards the window."""
        self._free_until = self._free_until_ns = 0
        """The position and the time before which `drain` has nothing to do."""
        self._baseline = (0, now_ns)
        """A position, and a time before which nothing after that position was confirmed."""
        self._marks: deque[SentMark] = deque()
        self._cargo = Cargo()
        self._client_bytes = 0
        """What clients have sent in excess of their share, while transfers waited."""
        self.probe_ns = NEVER
        """The time at which `drain` sends another mark, in case the last one or its receipt was lost."""
        self._probe_wait_ns = FIRST_PROBE_NS

    # -- accepting messages

    def admit_all(self, now_ns: int, size: int) -> bool:
        """Count messages of this total size and return True if they need neither `admit` nor `drain`. No
        message may be waiting.
        """
        if size > BULK_BYTES or self._sent + size >= self._free_until or now_ns >= self._free_until_ns:
            return False
        self._sent += size
        return True

    def count(self, size: int) -> None:
        """Count a message that is sent without being queued."""
        self._sent += size + ENVELOPE_OVERHEAD_BYTES

    def admit(self, now_ns: int, envelope: Envelope) -> bool:
        """Return True if a message is to be sent at once. Otherwise keep it for `drain`."""
        group, kind, body = envelope
        size, window = len(body), self.window.size_bytes
        if (group, kind) not in self.waiting or kind == KIND_RELAYED:  # Replies need no order.
            if size <= MAX_CONTROL_BYTES and kind not in UNLIMITED_KINDS:
                return True
            # Small requests may exceed the window, so that queued data rarely delays them.
            fits = size <= BULK_BYTES and self._sent + size - self._confirmed <= window + window // 2
            if fits and not (self.waiting and self._sent - self._confirmed > window + window // 4):
                self.count(size)
                return True
        lane = self._lane_of(envelope) if size <= MAX_CONTROL_BYTES or kind else None
        if lane is not Lane.URGENT:
            self._enqueue(Queued(envelope, self._next_serial(), now_ns, lane))
        return lane is Lane.URGENT

    def _enqueue(self, message: Queued) -> None:
        group, kind, body = message.envelope
        size, is_reply = len(body), kind == KIND_RELAYED
        is_small_reply = is_reply and size <= min(SMALL_REPLY_BYTES, self.window.size_bytes)
        stream = self._stream(key := (~group if is_small_reply else group, kind))
        if size > BULK_BYTES and kind != KIND_PUBLICATION and body in stream.bulk:
            return
        # A reply is never sent again. The peer's requests in flight limit their number.
        if stream.queue and not is_reply and self._is_full():
            self.dropped += 1
            return
        if size > BULK_BYTES:
            stream.bulk.append(body)
        stream.queue.append(message)
        self.queued_bytes += size
        self.waiting[key] = stream

    def _is_full(self) -> bool:
        """Return whether the queues exceed their limit, apart from the largest message that is being sent."""
        if self.queued_bytes <= self._max_queued_bytes:
            return False
        firsts = [stream.queue[0] for stream in self.waiting.values()]
        largest = max(len(first.envelope[2]) - first.offset for first in firsts)
        return self.queued_bytes - largest > self._max_queued_bytes

    def _stream(self, key: StreamId) -> Stream:
        return self._streams.get(key) or self._streams.setdefault(key, Stream(self._opened_ns))

    # -- sending

    def drain(self, now_ns: int) -> list[list[Envelope]]:
        """Return the frames that the window allows now. Each ends with a mark."""
        frames, window = [], self.window
        if not self._marks:
            window.restart_if_idle(now_ns)
            if self.waiting:
                self._baseline = (self._sent, now_ns)
        while self.waiting and (room := window.bulk_bytes - (self._sent - self._confirmed)) > 0:
            parts = PARTS_PER_WINDOW + window.round_trip_ns // PART_NS
            part_bytes = min(max(MIN_PART_BYTES, window.size_bytes // parts), MAX_PART_BYTES)
            if self.queued_bytes <= min(room, MAX_PART_BYTES):
                part_bytes = room
            frames.append([*self._take(now_ns, part_bytes), self._mark(now_ns)])
        unmarked = self._sent - self._marked
        if self._cargo.checked or 2 * unmarked >= window.size_bytes or (self.waiting and not self._marks):
            frames.append([self._mark(now_ns)])
        elif now_ns >= self.probe_ns:
            self._probe_wait_ns = min(2 * self._probe_wait_ns, MAX_PROBE_NS)
            self.probe_ns = now_ns + self._probe_wait_ns
            frames.append([(0, KIND_MARK, encode(Mark(self._next_serial())))])
        self._update_free_until()
        return frames

    def _update_free_until(self) -> None:
        window = self.window
        self._free_until = min(self._marked + window.size_bytes // 2, self._confirmed + window.size_bytes)
        self._free_until_ns = window.idle_from_ns

    def _lane(self, message: Queued) -> Lane:
        message.lane = message.lane or self._lane_of(message.envelope)
        return message.lane

    def _next_stream(self) -> tuple[StreamId, int]:
        """Return the stream whose turn it is, and the weight of its bytes in `_client_bytes`."""
        first: dict[Lane, StreamId] = {}
        if len(self.waiting) > 1:
            for key, stream in self.waiting.items():
                first.setdefault(self._lane(stream.queue[0]), key)
        if len(first) <= 1:
            return next(iter(self.waiting)), 0
        if self._client_bytes > 0:
            return first[Lane.TRANSFER], 1 - TRANSFER_SHARE
        return first[Lane.CLIENT], 1

    def _take(self, now_ns: int, part_bytes: int) -> list[Envelope]:
        """Remove about `part_bytes` from the next stream, as whole messages or as one part."""
        key, weight = self._next_stream()
        stream, start = self.waiting.pop(key), self._sent
        taken: list[Envelope] = []
        while stream.queue:
            message = stream.queue[0]
            group, kind, body = envelope = message.envelope
            size = len(body) if key[0] < 0 else min(len(body) - message.offset, part_bytes)
            if taken and self._sent + size > start + part_bytes:
                self.waiting[key] = stream
                break
            if size < len(body):
                data = cast("bytes", memoryview(body)[message.offset : message.offset + size])
                envelope = (
                    group,
                    KIND_PART,
                    encode(Part(message.serial, kind, message.offset, len(body), data)),
                )
            taken.append(envelope)
            self._advance(now_ns, stream, size)
        self._client_bytes += weight * (self._sent - start)
        return taken

    def _advance(self, now_ns: int, stream: Stream, size: int) -> None:
        """Record that `size` more bytes of a stream's first message are being sent."""
        message = stream.queue[0]
        group, kind, body = message.envelope
        self.count(size)
        message.offset += size
        self.queued_bytes -= size
        is_slow = now_ns - message.queued_ns >= SLOW_NS and kind != KIND_PUBLICATION
        if is_slow and self._lane(message) is Lane.CLIENT:
            self._cargo.slow_groups[group] = now_ns - message.queued_ns + len(body) * MAX_JOURNEY_NS_PER_BYTE
        if message.offset == len(body):
            stream.queue.popleft()
            if len(body) > BULK_BYTES:
                self._cargo.delivered.append((stream, message))
            if message is stream.checked:
                stream.checked = None
                self._cargo.checked.append(stream)

    def _mark(self, now_ns: int) -> Envelope:
        serial, (position, since_ns) = self._next_serial(), self._baseline
        is_full = bool(self.waiting) and self._sent - position >= self.window.size_bytes
        sample = Sample(now_ns, self._sent - position, since_ns, is_full)
        self._marks.append(SentMark(serial, self._sent, sample, self._cargo))
        self._marked, self._cargo = self._sent, Cargo()
        self.probe_ns = now_ns + self._probe_wait_ns
        return 0, KIND_MARK, encode(Mark(serial))

    # -- what has arrived

    def on_receipt(self, now_ns: int, receipt: Receipt) -> dict[int, int]:
        """Confirm everything before a mark. Return its `Cargo.slow_groups`."""
        groups = {}
        while self._marks and self._marks[0].serial <= receipt.serial:
            serial, self._confirmed, sample, cargo = self._marks.popleft()
            self._baseline, self._probe_wait_ns = (self._confirmed, now_ns), FIRST_PROBE_NS
            self.probe_ns = now_ns + FIRST_PROBE_NS if self._marks else NEVER
            for stream, message in cargo.delivered:
                due_ns = now_ns + len(stream.bulk.popleft()) * REPLY_NS_PER_MIB // MIB
                if message.envelope[1] == KIND_FORWARD:
                    due_ns += ONWARD_HOPS * min(now_ns - message.queued_ns, 2 * SLOW_NS)
                stream.reply_due_ns = max(stream.reply_due_ns, due_ns)
            for stream in cargo.checked:
                stream.check_end_ns = max(stream.reply_due_ns, now_ns) + REPLY_NS
            if serial == receipt.serial:
                self.window.on_receipt(now_ns, sample, receipt.arrived_ns)
                groups = cargo.slow_groups
        self._update_free_until()
        return groups

    def in_transit(self, now_ns: int, key: StreamId, sent_ns: int) -> bool:
        """Return whether a stream's message from `sent_ns` may still be under way. If so, start to find out,
        by a mark behind the stream's last message. `drain` sends it.
        """
        stream = self._stream(key)
        if now_ns >= stream.check_end_ns:
            stream.settled_ns, stream.check_ns, stream.check_end_ns = stream.check_ns, NEVER, NEVER
        if sent_ns < stream.settled_ns:
            return False
        if stream.check_ns == NEVER:
            stream.check_ns = now_ns
            if stream.queue:
                stream.checked = stream.queue[-1]
            else:
                self._cargo.checked.append(stream)
        return True
