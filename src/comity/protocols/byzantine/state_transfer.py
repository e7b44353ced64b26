"""State transfer to a replica whose missing blocks have been compacted.

As in Castro & Liskov (1999, 4.3), except that checkpoints are taken on demand. Replicas take a checkpoint at
the same height and sign the digests of its chunks. The receiver trusts a list that f+1 have signed, and
verifies each chunk against it.
"""

from collections.abc import Callable, Iterable

import msgspec

from comity.protocols.byzantine import signatures
from comity.protocols.byzantine.charter import Charter
from comity.protocols.byzantine.messages import (
    SnapshotFetch,
    SnapshotOffer,
    SnapshotPiece,
    SnapshotWanted,
    has_valid_signature,
)
from comity.protocols.byzantine.options import ByzantineOptions
from comity.protocols.byzantine.signatures import digest_of
from comity.replica import NEVER, Effects, NodeId, SeededRng, Send, SnapshotChunk, SnapshotRead, SnapshotWrite
from comity.replica.logged.chunk_window import MAX_WINDOW_CHUNKS, ChunkWindow

TERM = 1
"""The term of every entry. It cannot be the round, since replicas may decide a block in different rounds."""
SELF = 0
"""The placeholder peer ID under which this replica reads a snapshot chunk only to compute its digest."""
MIN_CHECKPOINT_INTERVAL, CHECKPOINT_LIFETIME, OFFER_TIMEOUT = 5, 100, 10
"""In units of `retry_ns`: the minimum interval between one peer's checkpoints, the lifetime of an unused
checkpoint, and the first timeout for matching offers.
"""
CAUGHT_UP_HEIGHTS = 16
"""A peer that lacks more blocks than this keeps its transfer alive."""
CHECKPOINT_COOLDOWN_FACTOR = 5
"""A peer's next checkpoint also waits this many times as long as its last one took, to limit abuse."""


class Checkpoint(msgspec.Struct, eq=False):
    """A snapshot of the state machine at one height, with the cursor and digest of each chunk."""

    height: int
    charter: Charter
    began_ns: int
    cursors: list[bytes] = []
    chunks: list[bytes] = []
    """The digest of each chunk hashed so far."""
    offer: SnapshotOffer | None = None
    """The signed offer, or None until all chunks have been hashed."""
    took_ns: int = 0
    """How long it took to read and hash all chunks."""


class PeerTransfer(msgspec.Struct, eq=False):
    """The server's state of one peer's state transfer."""

    wanted: SnapshotWanted
    """The peer's request that started this transfer."""
    began_ns: int
    last_contact_ns: int
    checkpoint: Checkpoint | None = None
    reading: int = 0
    """The number of chunks that are being read from storage for this peer."""
    decided_height: int = 0
    """The last height that the peer has reported as decided."""


class StateTransferServer:
    """Takes checkpoints for the peers that request one, and serves their chunks."""

    def __init__(
        self, node: NodeId, secret: bytes, options: ByzantineOptions, effects: Callable[[], Effects]
    ) -> None:
        self.node, self.secret, self.options, self.effects = node, secret, options, effects
        self.transfers: dict[NodeId, PeerTransfer] = {}
        self.checkpoints: dict[int, Checkpoint] = {}
        """The checkpoints, by height."""
        self.opening_height = 0
        """The height of a checkpoint whose storage snapshot is not open yet, or 0. No blocks are applied
        until it is.
        """

    def on_request(self, now_ns: int, peer: NodeId, message: SnapshotWanted) -> None:
        """Register a peer's snapshot request, or send it the offer if its checkpoint is ready."""
        transfer = self.transfers.get(peer)
        if transfer is None or (
            transfer.wanted.attempt != message.attempt and self._may_replace_transfer(now_ns, transfer)
        ):
            self.transfers[peer] = PeerTransfer(message, now_ns, now_ns)
            return
        transfer.last_contact_ns = now_ns
        if transfer.checkpoint is not None and transfer.checkpoint.offer is not None:
            self.effects().send_durable.append(Send(peer, transfer.checkpoint.offer))

    def on_status(self, now_ns: int, peer: NodeId, height: int, own_height: int) -> None:
        """Keep the blocks for a peer that is catching up, even if it fetches the chunks elsewhere."""
        if transfer := self.transfers.get(peer):
            transfer.decided_height = height - 1
            if own_height - height > CAUGHT_UP_HEIGHTS:
                transfer.last_contact_ns = now_ns

    def retain_after(self) -> int:
        """Return the height after which peers need all blocks to complete their transfers, or NEVER."""
        transfers = self.transfers.values()
        return min(
            (max(each.checkpoint.height, each.decided_height) for each in transfers if each.checkpoint),
            default=NEVER,
        )

    def _may_replace_transfer(self, now_ns: int, transfer: PeerTransfer) -> bool:
        """Return True if a peer's new attempt may replace `transfer`. This limits how often a peer can make
        this replica take a checkpoint.
        """
        taken = transfer.checkpoint
        if taken is None:
            return True
        min_ns = max(
            MIN_CHECKPOINT_INTERVAL * self.options.retry_ns, CHECKPOINT_COOLDOWN_FACTOR * taken.took_ns
        )
        return taken.offer is not None and not transfer.reading and now_ns - transfer.began_ns >= min_ns

    def on_applied(self, now_ns: int, height: int, charter: Charter, *, idle: bool) -> None:
        """Start a checkpoint at the just-applied `height` for the peers that are waiting for one.

        Unless this replica is `idle`, the height must be a multiple of the stride that the peer requested.
        """
        for transfer in self.transfers.values():
            if transfer.checkpoint is None and (idle or not height % transfer.wanted.stride):
                if height not in self.checkpoints:
                    self.checkpoints[height] = Checkpoint(height, charter, now_ns)
                    self.opening_height = height
                    self.effects().snapshot.append(SnapshotRead(SELF, height, b""))
                transfer.checkpoint = self.checkpoints[height]

    def fetch(self, now_ns: int, peer: NodeId, message: SnapshotFetch) -> None:
        """Read the requested chunk for `peer`, unless a full window of reads for it is in progress."""
        transfer, taken = self.transfers.get(peer), self.checkpoints.get(message.height)
        if (
            transfer
            and taken
            and transfer.reading < MAX_WINDOW_CHUNKS
            and message.number < len(taken.cursors)
        ):
            transfer.last_contact_ns, transfer.checkpoint = now_ns, taken
            transfer.reading += 1
            self.effects().snapshot.append(SnapshotRead(peer, taken.height, taken.cursors[message.number]))

    def on_chunk_read(self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None) -> None:
        """Handle a snapshot chunk read from storage: send it to the peer that requested it, or hash it for
        the checkpoint's offer.

        A `chunk` of None means that the snapshot is unavailable, so the checkpoint and its transfers are
        discarded.
        """
        if (request.peer, request.snapshot) == (SELF, self.opening_height):
            self.opening_height = 0
        if transfer := self.transfers.get(request.peer):
            transfer.reading = max(0, transfer.reading - 1)
        taken = self.checkpoints.get(request.snapshot)
        if taken is None:
            return
        if chunk is None:
            del self.checkpoints[taken.height]
            self.transfers = {
                peer: transfer
                for peer, transfer in self.transfers.items()
                if transfer.checkpoint is not taken
            }
            return
        piece = SnapshotPiece(chunk.cursor, chunk.next_cursor, chunk.data)
        if request.peer != SELF:
            self.effects().send.append(Send(request.peer, piece))
            return
        taken.cursors.append(chunk.cursor)
        taken.chunks.append(digest_of(piece))
        if chunk.next_cursor:
            self.effects().snapshot.append(SnapshotRead(SELF, taken.height, chunk.next_cursor))
            return
        offer = SnapshotOffer(taken.height, taken.charter, taken.chunks, self.node)
        signature = signatures.sign(self.secret, offer.digest(taken.charter.identity))
        taken.offer, taken.took_ns = (
            msgspec.structs.replace(offer, signature=signature),
            now_ns - taken.began_ns,
        )

    def expire(self, now_ns: int) -> None:
        """Discard inactive transfers, and the finished checkpoints that no transfer uses."""
        since_ns = now_ns - CHECKPOINT_LIFETIME * self.options.retry_ns
        self.transfers = {
            peer: transfer for peer, transfer in self.transfers.items() if transfer.last_contact_ns > since_ns
        }
        in_use = [transfer.checkpoint for transfer in self.transfers.values()]
        self.checkpoints = {
            at: each for at, each in self.checkpoints.items() if each in in_use or not each.offer
        }


class StateTransferClient:
    """Requests a checkpoint from all replicas, and installs the one that f+1 of them have signed."""

    def __init__(self, options: ByzantineOptions, stream: SeededRng, effects: Callable[[], Effects]) -> None:
        self.options, self.rng, self.effects = options, stream, effects
        self.needed_height = 0
        """Our next height, if a peer has reported it as compacted; otherwise 0."""
        self.trusted_offer: SnapshotOffer | None = None
        """The offer that f+1 replicas have signed, or None until they have."""
        self.staging = self.installing = False
        """Whether the node is storing a received chunk, and whether that chunk is the last one."""
        self._offers: dict[NodeId, bytes] = {}
        """The digest of each replica's latest offer."""
        self._sources: list[NodeId] = []
        """The replicas that signed a matching offer. Chunks are fetched from the first."""
        self._next_chunk_index = self._timeouts = self._attempts = self._attempt_id = 0
        self._retry_deadline_ns = 0
        self._window = ChunkWindow()
        self._requested_ns: dict[int, int] = {}
        """When each chunk that has not arrived was first requested, by its number."""
        self._pieces: dict[int, SnapshotPiece] = {}
        """The verified chunks that have not been stored yet."""
        self._round_trip_ns = 0
        """The fastest answer so far. A Byzantine source must not lengthen its timeout by slowing down."""

    def retry(self, now_ns: int, height: int, peers: Iterable[NodeId]) -> None:
        """Run the retry timer: request a timed-out chunk from the next source, or ask all peers for offers.

        Each timeout without matching offers doubles the requested checkpoint stride, up to a limit. A
        transfer that is obsolete or keeps timing out is abandoned.
        """
        if self.staging:
            return
        if self.trusted_offer is not None and (
            self.trusted_offer.height < height or self._timeouts > OFFER_TIMEOUT
        ):
            self.end()
        if self.trusted_offer is not None:
            if now_ns >= self._retry_deadline_ns:
                self._timeouts += 1
                self._sources.append(self._sources.pop(0))
                self._window.on_timeout()
                first = self._next_chunk_index
                self._requested_ns = {first: self._requested_ns.get(first, now_ns)}
                self._request(first)
                self._fetch(now_ns)
        elif self.needed_height == height:
            if now_ns >= self._retry_deadline_ns:
                self._retry_deadline_ns = now_ns + (
                    OFFER_TIMEOUT * self.options.retry_ns << self._attempts // 2
                )
                self._attempt_id, self._attempts = self.rng.below(1 << 48), min(self._attempts + 1, 9)
            wanted = SnapshotWanted(height, self._attempt_id, 2 << self._attempts)
            self.effects().send.extend(Send(peer, wanted) for peer in peers)
        elif self.needed_height:
            self.end()

    def on_offer(self, now_ns: int, charter: Charter, offer: SnapshotOffer) -> None:
        """Record a signed offer, and start fetching once f+1 offers match."""
        if (
            self.trusted_offer is not None
            or not 0 < self.needed_height <= offer.height
            or not has_valid_signature(charter, offer)
        ):
            return
        offer_digest = self._offers[offer.node] = offer.digest(charter.identity)
        self._sources = [node for node, digest in self._offers.items() if digest == offer_digest]
        if self.includes_honest(charter, len(self._sources)):
            self.trusted_offer, self._next_chunk_index, self._timeouts = offer, 0, 0
            self._fetch(now_ns)

    def includes_honest(self, charter: Charter, witnesses: int) -> bool:
        """Return True if `witnesses` replicas must include an honest one."""
        return witnesses > charter.max_faulty

    def _fetch(self, now_ns: int) -> None:
        """Request the chunks that the window allows, and start the timeout of the next one."""
        assert self.trusted_offer is not None
        wait_ns = (1 + self._timeouts) * self.options.retry_ns + 2 * self._round_trip_ns
        self._retry_deadline_ns = now_ns + wait_ns
        for number in range(self._next_chunk_index, len(self.trusted_offer.chunks))[: self._window.chunks]:
            if number not in self._requested_ns and number not in self._pieces:
                self._requested_ns[number] = now_ns
                self._request(number)

    def _request(self, number: int) -> None:
        assert self.trusted_offer is not None
        self.effects().send.append(Send(self._sources[0], SnapshotFetch(self.trusted_offer.height, number)))

    def is_signed_chunk(self, number: int, digest: bytes) -> bool:
        """Return True if `digest` is the signed digest of the chunk `number`."""
        return self.trusted_offer is not None and digest == self.trusted_offer.chunks[number]

    def on_piece(self, now_ns: int, piece: SnapshotPiece) -> None:
        """Accept a snapshot chunk if it is one of those requested."""
        digest = digest_of(piece) if self._requested_ns else b""
        number = next((each for each in self._requested_ns if self.is_signed_chunk(each, digest)), None)
        if number is not None:
            took_ns = now_ns - self._requested_ns.pop(number)
            self._round_trip_ns = min(took_ns, self._round_trip_ns or OFFER_TIMEOUT * self.options.retry_ns)
            self._window.on_ack(took_ns, was_resent=self._timeouts > 0)
            self._pieces[number] = piece
            self._stage_next()

    def _stage_next(self) -> None:
        """Have the node store the next chunk for installation, if it has arrived."""
        piece = self._pieces.get(self._next_chunk_index)
        if self.trusted_offer is not None and not self.staging and piece is not None:
            self.staging, self.installing, self._timeouts = True, not piece.next_cursor, 0
            chunk = SnapshotChunk(
                self.trusted_offer.height, TERM, b"", piece.cursor, piece.next_cursor, piece.data
            )
            self.effects().snapshot.append(SnapshotWrite(chunk))

    def on_chunk_staged(self, now_ns: int) -> None:
        """Fetch the next snapshot chunk, now that the node has stored the previous one."""
        self.staging = False
        del self._pieces[self._next_chunk_index]
        self._next_chunk_index += 1
        self._fetch(now_ns)
        self._stage_next()

    def end(self) -> None:
        """Reset after the transfer has finished or been abandoned."""
        self.trusted_offer, self._offers = None, {}
        self._window, self._requested_ns, self._pieces, self._round_trip_ns = ChunkWindow(), {}, {}, 0
        self.staging = self.installing = False
        self.needed_height = self._attempts = self._retry_deadline_ns = 0
