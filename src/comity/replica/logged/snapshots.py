"""Snapshots, chunk by chunk, for a replica that needs what the log no longer holds: both ends of the way.

The sender reads a chunk from its host, sends it, and goes on when the receiver says where it is: one chunk
at a time, sent again when nothing comes back. The receiver's answer names the cursor it wants, so a transfer
that was interrupted resumes where it stopped.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from comity.replica.effects import NodeId, SnapshotChunk, SnapshotRead, SnapshotWrite
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.messages import InstallSnapshot, SnapshotReply

BACK_OFF = 8
STAGING_CHUNKS = 64
"""So many chunks may wait for a replica's disk; while they do, the sender is asked for no more."""

REFUSED_NS = 10_000_000_000
"""How long nothing is taken after a chunk that the host could not read: it will hardly read the next ones."""


class Transfer:
    """A snapshot on its way to one replica.

    index: of the snapshot, 0 until its first chunk was read. chunk: the one not acknowledged yet.
    cursor, reading: what is wanted of the host, and whether it was asked. held: whether to wait
    before asking, because the host had none. sent_ns: when something was asked or sent last.
    retry_ns: how long to wait from then on.
    """

    __slots__ = ("chunk", "cursor", "held", "index", "least_retry_ns", "reading", "retry_ns", "sent_ns")

    def __init__(self, retry_ns: int) -> None:
        self.least_retry_ns = retry_ns
        self.sent_ns = 0
        self.begin()

    def begin(self) -> None:
        """With the first chunk of the newest snapshot there is."""
        self.index = 0
        self.chunk: SnapshotChunk | None = None
        self.cursor = b""
        self.reading = False
        self.held = False
        self.retry_ns = self.least_retry_ns

    def ask(self, now_ns: int, peer: NodeId, pressing: bool) -> SnapshotRead | None:
        """What the host is to read now; None while one chunk is on its way."""
        if self.chunk is not None or self.reading or self.held:
            return None
        self.reading = True
        self.sent_ns = now_ns
        return SnapshotRead(peer, self.index, self.cursor, pressing)

    def read(self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None, base: int) -> bool:
        """The host's answer: whether it is a chunk to be sent. Where that snapshot is gone, or ends before
        the log begins, all begins anew; where there is none at all, after a while."""
        if not self.reading or (request.snapshot, request.cursor) != (self.index, self.cursor):
            return False
        self.reading = False
        if chunk is None or chunk.index < base or self.index not in {0, chunk.index}:
            none_yet = self.index == 0
            self.begin()
            self.held = none_yet
            self.sent_ns = now_ns
            return False
        self.index = chunk.index
        self.chunk = chunk
        return True

    def answered(self, index: int, cursor: bytes) -> bool:
        """The receiver says what it wants: whether that is another chunk than the one that was sent."""
        if self.chunk is None or index != self.index or cursor == self.chunk.cursor:
            return False
        self.cursor = cursor
        self.chunk = None
        self.retry_ns = self.least_retry_ns
        return True

    def overdue(self, now_ns: int) -> bool:
        """Whether it is time to send the chunk again, or to ask the host again."""
        if now_ns - self.sent_ns < self.retry_ns or self.reading:
            return False
        if self.chunk is not None:
            self.retry_ns = min(2 * self.retry_ns, BACK_OFF * self.least_retry_ns)
        self.held = False
        return True


class Arriving(msgspec.Struct):
    """The position of a snapshot that arrives, and where its next chunk starts.

    Cursors are the sender's, so chunks that were sent under different terms are not mixed.
    """

    source: int
    """The term under which it is sent."""
    index: int
    term: int
    members: bytes
    cursor: bytes = b""


class IncomingSnapshot:
    """The receiving end: which chunk comes next, what the host has not staged yet, what it is installing."""

    def __init__(self, disk: DurabilityTracker, reply: Callable[..., SnapshotReply]) -> None:
        self.disk = disk
        self.reply = reply
        self.arriving: Arriving | None = None
        self.staging = 0
        """Chunks handed to the host that it has not answered for."""
        self.installing = 0
        """The index of the snapshot that the state machine is being swapped to, 0 for none. Nothing is
        applied meanwhile."""
        self.pause_until_ns = -(1 << 62)

    def ready(self, now_ns: int) -> bool:
        """Whether another chunk may come."""
        return self.staging < STAGING_CHUNKS and now_ns >= self.pause_until_ns

    def stage(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Have the host stage a chunk if it is the next one, or the first of another snapshot; then tell
        the sender which chunk is wanted."""
        if self.installing or not self.ready(now_ns):
            return
        arriving = self.arriving
        if arriving is None or (arriving.source, arriving.index) != (message.term, message.index):
            arriving = Arriving(message.term, message.index, message.last_term, message.members)
        if message.cursor == arriving.cursor:
            self.arriving = arriving
            arriving.cursor = message.next_cursor
            self.staging += 1
            if not message.next_cursor:
                self.installing = message.index
                self.install(arriving, message.chunk())
                return
            self.disk.effects.snapshot.append(SnapshotWrite(message.chunk()))
        if self.ready(now_ns):
            self.disk.send(sender, self.reply(message.term, message.index, arriving.cursor))

    def install(self, arriving: Arriving, last: SnapshotChunk) -> None:
        """Have the host stage the last chunk and swap the state machine over."""
        self.disk.effects.snapshot.append(SnapshotWrite(last))

    def staged(self, term: int, sender: NodeId) -> None:
        """One more is staged. Where the sender was kept waiting for that, it may go on, if it still leads."""
        full = self.staging == STAGING_CHUNKS
        self.staging -= 1
        arriving = self.arriving
        if full and sender and arriving is not None and arriving.source == term:
            self.disk.send(sender, self.reply(term, arriving.index, arriving.cursor))

    def refused(self, now_ns: int) -> None:
        """The host could not read a chunk: all of the snapshot is of no use."""
        self.staging -= 1
        self.arriving = None
        self.installing = 0
        self.pause_until_ns = now_ns + REFUSED_NS

    def installed(self, index: int) -> Arriving:
        """The last chunk was staged, and the snapshot is the state now: its position."""
        arriving = self.arriving
        if arriving is None or index != self.installing:
            raise self.disk.history.broken(f"snapshot {index} installed, {self.installing} expected")
        self.staging -= 1
        self.arriving, self.installing = None, 0
        return arriving
