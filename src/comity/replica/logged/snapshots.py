"""Chunked snapshot transfer: the sending and the receiving side.

A window of chunks is in flight. The receiver takes them in order, and each reply names the cursor that it
wants next. After a timeout the sender goes back to that cursor, so an interrupted transfer resumes there.
"""

from collections import deque
from collections.abc import Callable

import msgspec

from comity.replica.effects import NodeId, SnapshotChunk, SnapshotRead, SnapshotWrite
from comity.replica.logged.chunk_window import MAX_WINDOW_CHUNKS, ChunkWindow
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.messages import InstallSnapshot, SnapshotReply

MAX_BACKOFF_FACTOR = 8
"""The largest factor by which the retransmission timeout of a chunk grows."""
MAX_STAGING_CHUNKS = 16
"""While this many received chunks wait for the disk, no further one is requested. Those in flight are still
accepted.
"""
MAX_READ_CHUNKS = 8
"""The most chunks that are read ahead of the window."""

REJECTED_PAUSE_NS = 10_000_000_000
"""How long chunks are ignored after the host rejected one, since the next would probably fail too."""


class OutgoingChunk(msgspec.Struct):
    """A chunk that has been read and is not acknowledged."""

    chunk: SnapshotChunk
    sent_ns: int = 0
    sends: int = 0


class Transfer:
    """The sender's state of a snapshot transfer to one follower."""

    def __init__(self, retry_ns: int) -> None:
        self.min_retry_ns = retry_ns
        self.progress_ns = 0
        """The time from which the next retry is counted."""
        self.begin()

    def begin(self) -> None:
        """Restart from the first chunk of the latest snapshot."""
        self.window = ChunkWindow()
        self.index = 0
        """The snapshot's index, or 0 until its first chunk is read."""
        self.paused = False
        """Whether the next read is delayed, because the host had no snapshot."""
        self._seek(b"")

    def _seek(self, cursor: bytes) -> None:
        self.cursor: bytes | None = cursor
        """The cursor of the next chunk to read, or None after the last."""
        self.chunks: deque[OutgoingChunk] = deque()
        self.inflight = 0
        """How many of `chunks`, from the first, count as sent."""
        self.reading = False
        self.retry_ns = self.min_retry_ns
        self._passed: deque[bytes] = deque(maxlen=MAX_WINDOW_CHUNKS)
        """The cursors of the chunks acknowledged last. A request for one of them was overtaken."""
        if not cursor:
            self.acknowledged_bytes = 0

    def next_read(self, peer: NodeId) -> SnapshotRead | None:
        """Return the next read request for the host, if there is room for more chunks."""
        window = self.window.chunks
        room = window + min(window - 1, MAX_READ_CHUNKS) - len(self.chunks)
        if self.cursor is None or self.reading or self.paused or room <= 0:
            return None
        self.reading = True
        return SnapshotRead(peer, self.index, self.cursor, count=min(room, MAX_READ_CHUNKS))

    def on_chunk_read(
        self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None, base: int
    ) -> None:
        """Handle the result of a chunk read.

        The transfer restarts if the snapshot is gone or older than `base`, after which the entries are
        available. If the node has no usable snapshot at all, it restarts after a pause.
        """
        if not self.reading or (request.snapshot, request.cursor) != (self.index, self.cursor):
            return
        self.reading = request.continues
        if chunk is None or chunk.index < base or self.index not in {0, chunk.index}:
            none_yet = self.index == 0
            self.begin()
            self.paused = none_yet
            self.progress_ns = now_ns
        else:
            self.index, self.cursor = chunk.index, chunk.next_cursor or None
            self.chunks.append(OutgoingChunk(chunk))

    def next_chunk(self, now_ns: int) -> SnapshotChunk | None:
        """Return the next chunk that the window allows, which now counts as sent."""
        if self.inflight >= min(len(self.chunks), self.window.chunks):
            return None
        if not self.inflight:
            self.progress_ns = now_ns
        outgoing = self.chunks[self.inflight]
        self.inflight += 1
        outgoing.sent_ns = now_ns
        outgoing.sends += 1
        return outgoing.chunk

    def on_reply(self, now_ns: int, index: int, cursor: bytes) -> None:
        """Handle the receiver's request for the chunk at `cursor`, which acknowledges all earlier ones."""
        chunks = self.chunks
        if not chunks or index != self.index or cursor == chunks[0].chunk.cursor:
            return
        following = [each.chunk.next_cursor for each in chunks]
        if cursor and cursor in following:
            for _ in range(following.index(cursor) + 1):
                done = chunks.popleft()
                self.inflight = max(0, self.inflight - 1)
                self.acknowledged_bytes += len(done.chunk.data)
                self._passed.append(done.chunk.cursor)
            if done.sends:
                self.window.on_ack(now_ns - done.sent_ns, done.sends > 1)
            self.progress_ns, self.retry_ns = now_ns, self.min_retry_ns
        elif not cursor or cursor not in self._passed:
            self._seek(cursor)

    def overdue(self, now_ns: int) -> bool:
        """Return True if it is time to resend the chunks or retry the read."""
        is_waiting = self.paused or self.inflight > 0
        return is_waiting and now_ns - self.progress_ns >= self.retry_ns + 2 * self.window.rtt_ns

    def on_timeout(self) -> None:
        """Go back to the first unacknowledged chunk, and back off."""
        if self.inflight:
            self.retry_ns = min(2 * self.retry_ns, MAX_BACKOFF_FACTOR * self.min_retry_ns)
            self.inflight = 0
            self._passed.clear()
            self.window.on_timeout()
        self.paused = False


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
    received_bytes: int = 0
    early: dict[bytes, SnapshotChunk] = {}
    """The latest chunks that arrived out of order, by cursor."""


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
        has_room = self.chunks_being_staged < MAX_STAGING_CHUNKS + MAX_WINDOW_CHUNKS
        return has_room and now_ns >= self.pause_until_ns

    def stage(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Pass chunks to the host for storage in their order, and ask the sender for the next.

        The last chunk starts the installation. Chunks are ignored during an installation and while `ready` is
        False.
        """
        if self.installing or not self.ready(now_ns):
            return
        arriving = self.partial
        if arriving is None or (arriving.sender_term, arriving.index) != (message.term, message.index):
            arriving = PartialSnapshot(message.term, message.index, message.last_term, message.members)
        early = arriving.early
        early[message.cursor] = message.chunk()
        while (chunk := early.pop(arriving.cursor, None)) is not None:
            self.partial = arriving
            arriving.cursor = chunk.next_cursor
            arriving.received_bytes += len(chunk.data)
            self.chunks_being_staged += 1
            if not chunk.next_cursor:
                self.installing = chunk.index
                self.install(arriving, chunk)
                return
            self.disk.effects.snapshot.append(SnapshotWrite(chunk))
        if len(early) > MAX_WINDOW_CHUNKS:
            del early[next(iter(early))]
        if self.chunks_being_staged < MAX_STAGING_CHUNKS:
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
        if full and sender and arriving is not None and arriving.sender_term == term and not self.installing:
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
