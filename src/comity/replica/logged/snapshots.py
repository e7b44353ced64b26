"""Chunked snapshot transfer: the sending and the receiving side.

One chunk is in flight at a time, and is resent on timeout. Each reply names the cursor that the receiver
wants next, so an interrupted transfer resumes where it stopped.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from comity.replica.effects import NodeId, SnapshotChunk, SnapshotRead, SnapshotWrite
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.messages import InstallSnapshot, SnapshotReply

MAX_BACKOFF_FACTOR = 8
"""The largest factor by which the retransmission timeout of a chunk grows."""
MAX_STAGING_CHUNKS = 64
"""The limit on received chunks that wait for the disk. At the limit, no further chunk is requested."""

REJECTED_PAUSE_NS = 10_000_000_000
"""How long chunks are ignored after the host rejected one, since the next would probably fail too."""


class Transfer:
    """The sender's state of a snapshot transfer to one follower.

    `index` is the snapshot's index, or 0 until its first chunk is read. `chunk` is the unacknowledged chunk.
    `reading` is set while the host reads the chunk at `cursor`. `paused` delays the next read after the host
    had no snapshot. The next retry is due `retry_ns` after `sent_ns`.
    """

    __slots__ = ("chunk", "cursor", "index", "min_retry_ns", "paused", "reading", "retry_ns", "sent_ns")

    def __init__(self, retry_ns: int) -> None:
        self.min_retry_ns = retry_ns
        self.sent_ns = 0
        self.begin()

    def begin(self) -> None:
        """Restart from the first chunk of the latest snapshot."""
        self.index = 0
        self.chunk: SnapshotChunk | None = None
        self.cursor = b""
        self.reading = False
        self.paused = False
        self.retry_ns = self.min_retry_ns

    def next_read(self, now_ns: int, peer: NodeId, pressing: bool) -> SnapshotRead | None:
        """Return the next read request for the host, or None if paused or a chunk is already under way.

        `pressing` marks the read as urgent, because the entries after the snapshot may soon be compacted.
        """
        if self.chunk is not None or self.reading or self.paused:
            return None
        self.reading = True
        self.sent_ns = now_ns
        return SnapshotRead(peer, self.index, self.cursor, pressing)

    def on_chunk_read(
        self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None, base: int
    ) -> bool:
        """Handle the result of a chunk read. Return True if there is now a chunk to send.

        The transfer restarts if the snapshot is gone or older than `base`, the log's last compacted index. If
        the node has no usable snapshot at all, it restarts after a pause.
        """
        if not self.reading or (request.snapshot, request.cursor) != (self.index, self.cursor):
            return False
        self.reading = False
        if chunk is None or chunk.index < base or self.index not in {0, chunk.index}:
            none_yet = self.index == 0
            self.begin()
            self.paused = none_yet
            self.sent_ns = now_ns
            return False
        self.index = chunk.index
        self.chunk = chunk
        return True

    def on_reply(self, index: int, cursor: bytes) -> bool:
        """Handle the receiver's reply. Return True if it requests a different chunk from the one in
        flight.
        """
        if self.chunk is None or index != self.index or cursor == self.chunk.cursor:
            return False
        self.cursor = cursor
        self.chunk = None
        self.retry_ns = self.min_retry_ns
        return True

    def overdue(self, now_ns: int) -> bool:
        """Return True, and back off, if it is time to resend the chunk or retry the read."""
        if now_ns - self.sent_ns < self.retry_ns or self.reading:
            return False
        if self.chunk is not None:
            self.retry_ns = min(2 * self.retry_ns, MAX_BACKOFF_FACTOR * self.min_retry_ns)
        self.paused = False
        return True


class PartialSnapshot(msgspec.Struct):
    """The position of a partly received snapshot and the cursor of its next chunk.

    Cursors are specific to a sender, so chunks sent in different terms are never mixed.
    """

    sender_term: int
    """The sender's term."""
    index: int
    term: int
    """The term of the snapshot's last entry, which is at `index`."""
    members: bytes
    """The encoded membership at `index`."""
    cursor: bytes = b""


class IncomingSnapshot:
    """The receiver's state of a snapshot transfer."""

    def __init__(self, disk: DurabilityTracker, reply: Callable[..., SnapshotReply]) -> None:
        self.disk = disk
        self.reply = reply
        """The protocol's subclass of `SnapshotReply`."""
        self.partial: PartialSnapshot | None = None
        """The snapshot that is being received or installed, if any."""
        self.chunks_being_staged = 0
        """The number of received chunks that were passed to the node and are not stored yet."""
        self.installing = 0
        """The index of the snapshot being installed, or 0. No entries are applied during installation."""
        self.pause_until_ns = -(1 << 62)
        """The time until which chunks are ignored, after the host rejected one."""

    def ready(self, now_ns: int) -> bool:
        """Return True if another chunk can be accepted."""
        return self.chunks_being_staged < MAX_STAGING_CHUNKS and now_ns >= self.pause_until_ns

    def stage(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Pass a chunk to the host for storage if it is the expected one, and ask the sender for the next.

        The last chunk starts the installation. Chunks are ignored during an installation and while `ready` is
        False.
        """
        if self.installing or not self.ready(now_ns):
            return
        arriving = self.partial
        if arriving is None or (arriving.sender_term, arriving.index) != (message.term, message.index):
            arriving = PartialSnapshot(message.term, message.index, message.last_term, message.members)
        if message.cursor == arriving.cursor:
            self.partial = arriving
            arriving.cursor = message.next_cursor
            self.chunks_being_staged += 1
            if not message.next_cursor:
                self.installing = message.index
                self.install(arriving, message.chunk())
                return
            self.disk.effects.snapshot.append(SnapshotWrite(message.chunk()))
        if self.ready(now_ns):
            self.disk.send(sender, self.reply(message.term, message.index, arriving.cursor))

    def install(self, arriving: PartialSnapshot, last: SnapshotChunk) -> None:
        """Ask the host to stage the last chunk and replace the state machine."""
        self.disk.effects.snapshot.append(SnapshotWrite(last))

    def on_chunk_staged(self, term: int, sender: NodeId) -> None:
        """Note that the host has stored a chunk. If backpressure had paused the current leader's transfer,
        resume it.
        """
        full = self.chunks_being_staged == MAX_STAGING_CHUNKS
        self.chunks_being_staged -= 1
        arriving = self.partial
        if full and sender and arriving is not None and arriving.sender_term == term:
            self.disk.send(sender, self.reply(term, arriving.index, arriving.cursor))

    def on_rejected(self, now_ns: int) -> None:
        """Discard the snapshot after the host rejected a chunk, and pause before accepting another."""
        self.chunks_being_staged -= 1
        self.partial = None
        self.installing = 0
        self.pause_until_ns = now_ns + REJECTED_PAUSE_NS

    def on_installed(self, index: int) -> PartialSnapshot:
        """Finish the installation of the snapshot at `index` and return its metadata."""
        arriving = self.partial
        if arriving is None or index != self.installing:
            raise self.disk.history.broken(f"snapshot {index} installed, {self.installing} expected")
        self.chunks_being_staged -= 1
        self.partial, self.installing = None, 0
        return arriving
