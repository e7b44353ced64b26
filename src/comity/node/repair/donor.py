"""Supplies snapshots of this node's groups to a peer that repairs itself."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.repair import (
    KIND_CHUNK_RESPONSE,
    KIND_REPAIR_OFFER,
    Chunk,
    ChunkRequest,
    ChunkResponse,
    Position,
    RepairOffer,
)
from comity.replica import NodeId
from comity.replica.logged.chunk_window import MAX_WINDOW_CHUNKS
from comity.store.engines import Engine, layout
from comity.store.errors import EngineError, StoreError
from comity.store.persistence.meta import decode_meta
from comity.store.persistence.snapshots import SnapshotSender


class _Upload(SnapshotSender):
    """A snapshot that one peer is copying."""

    following: ChunkRequest | None = None
    """The request for the chunk after the one that was read last."""

    def resolve(self, request: ChunkRequest) -> ChunkRequest | None:
        """Return the request with its index and cursor, or None if its predecessor was lost or the last."""
        if not request.follows:
            return request
        following = self.following
        return following if following and following.cursor and following.number == request.number else None

    def _finish_transfer(self, index: int) -> None:
        """Leave the view open until `close`, because the chunks in flight may be lost."""


@dataclass(eq=False)
class Donor:
    """Reads snapshots directly from the storage engine, so that a node without running replicas can supply
    them too. Two nodes with damage in different groups can then repair each other.
    """

    context: NodeContext
    jobs: StorageJobs
    engine: Engine | None
    is_withheld: Callable[[int], bool]
    """Returns whether a group must not be supplied."""
    _unreadable: set[int] = field(default_factory=set)
    _senders: dict[NodeId, tuple[int, _Upload]] = field(default_factory=dict)
    """The group that each peer is copying, and its open snapshot. Only storage jobs use the snapshot."""
    _queued: dict[NodeId, set[int]] = field(default_factory=dict)
    """The numbers of each peer's requests that wait for a job."""

    def offer(self, peer: NodeId, groups: Iterable[int]) -> None:
        """Tell a peer which of the groups this node can supply."""
        positions = {number: position for number in groups if (position := self._position(number))}
        self.context.send(peer, 0, KIND_REPAIR_OFFER, messages.encode(RepairOffer(positions)))

    def _position(self, number: int) -> Position | None:
        if self.engine is None or number in self._unreadable or self.is_withheld(number):
            return None
        if self.jobs.replicas:
            replica = self.jobs.replicas.get(number)
            if replica is None or not replica.has_log or replica.installing_snapshot:
                return None
            return Position(replica.machine.applied_term, replica.machine.applied)
        try:
            data = self.engine.get(layout.meta_key(number))
            meta = None if data is None else decode_meta(data, number)
        except StoreError:
            return None
        return None if meta is None else Position(meta.term, meta.applied)

    def on_request(self, peer: NodeId, number: int, request: ChunkRequest) -> None:
        """Queue a job that reads a chunk, unless one is queued for this request."""
        queued = self._queued.setdefault(peer, set())
        is_open = self._senders.get(peer, (-1,))[0] == number
        if request.number in queued or len(queued) > MAX_WINDOW_CHUNKS or (request.follows and not is_open):
            return
        if self.engine is None or self._position(number) is None:
            self._respond(peer, number, request, None)
            return
        if not (is_open and (request.cursor or request.follows)):
            self.release(peer)
            self._senders[peer] = (number, _Upload(self.engine, number, max_views=1))
            self.jobs.sync()  # The offer named the applied index, which may not be in the engine yet.
        sender, found = self._senders[peer][1], list[Chunk | None]()
        chunk_bytes = self.context.bounds.snapshot_chunk_bytes
        queued.add(request.number)

        def run() -> None:
            if (wanted := sender.resolve(request)) is None:
                return
            found.append(None)
            try:
                data = sender.chunk(wanted.cursor, wanted.index, chunk_bytes, 0)
            except StoreError as error:
                # This node keeps running. With a peer under repair, the quorum may need it.
                if not isinstance(error, EngineError) or error.corrupt:
                    self._unreadable.add(number)
                return
            if data is not None:
                found[0] = Chunk(data.index, data.term, data.members, data.next_cursor, data.data)
                sender.following = ChunkRequest(request.number + 1, data.index, data.next_cursor)

        def then() -> None:
            queued.discard(request.number)
            if found:
                self._respond(peer, number, request, found[0])

        self.jobs.add_snapshot_read(run, then, chunk_bytes)

    def _respond(self, peer: NodeId, number: int, request: ChunkRequest, chunk: Chunk | None) -> None:
        replica = self.jobs.replicas.get(number)
        response = ChunkResponse(request.number, chunk, None if replica is None else replica.view)
        self.context.send(peer, number, KIND_CHUNK_RESPONSE, messages.encode(response))

    def release(self, peer: NodeId) -> None:
        """Close the snapshot that a peer was copying, if there is one."""
        if (opened := self._senders.pop(peer, None)) is not None:
            self.jobs.add_snapshot_read(opened[1].close, lambda: None, 0)

    @property
    def peers(self) -> list[NodeId]:
        """The peers for which a snapshot is open."""
        return list(self._senders)
