"""Supplies snapshots of this node's groups to a peer that repairs itself."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.runtime import messages
from comity.node.runtime.context import NodeContext
from comity.node.runtime.repair_messages import (
    KIND_CHUNK_RESPONSE,
    KIND_REPAIR_OFFER,
    Chunk,
    ChunkRequest,
    ChunkResponse,
    Position,
    RepairOffer,
)
from comity.replica import NodeId
from comity.store.engines import Engine, layout
from comity.store.errors import EngineError, StoreError
from comity.store.persistence.meta import decode_meta
from comity.store.persistence.snapshots import SnapshotSender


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
    _senders: dict[NodeId, tuple[int, SnapshotSender]] = field(default_factory=dict)
    """The group that each peer is copying, and its open snapshot. Only storage jobs use the snapshot."""
    _reading_for: set[NodeId] = field(default_factory=set)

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
        """Queue a job that reads a chunk, unless one is queued for this peer."""
        if peer in self._reading_for:
            return
        if self.engine is None or self._position(number) is None:
            self._respond(peer, number, request, None)
            return
        if not request.cursor or self._senders.get(peer, (-1,))[0] != number:
            self.release(peer)
            self._senders[peer] = (number, SnapshotSender(self.engine, number, max_views=1))
            self.jobs.sync()  # The offer named the applied index, which may not be in the engine yet.
        sender, found = self._senders[peer][1], list[Chunk]()
        self._reading_for.add(peer)

        def run() -> None:
            try:
                data = sender.chunk(
                    request.cursor, request.index, self.context.bounds.snapshot_chunk_bytes, 0
                )
            except StoreError as error:
                # This node keeps running. With a peer under repair, the quorum may need it.
                if not isinstance(error, EngineError) or error.corrupt:
                    self._unreadable.add(number)
                return
            if data is not None:
                found.append(Chunk(data.index, data.term, data.members, data.next_cursor, data.data))

        def then() -> None:
            self._reading_for.discard(peer)
            self._respond(peer, number, request, found[0] if found else None)

        self.jobs.add("snapshot-read", run, then)

    def _respond(self, peer: NodeId, number: int, request: ChunkRequest, chunk: Chunk | None) -> None:
        replica = self.jobs.replicas.get(number)
        response = ChunkResponse(request.number, chunk, None if replica is None else replica.view)
        self.context.send(peer, number, KIND_CHUNK_RESPONSE, messages.encode(response))

    def release(self, peer: NodeId) -> None:
        """Close the snapshot that a peer was copying, if there is one."""
        if (opened := self._senders.pop(peer, None)) is not None:
            self.jobs.add("snapshot-read", opened[1].close, lambda: None)

    @property
    def peers(self) -> list[NodeId]:
        """The peers for which a snapshot is open."""
        return list(self._senders)
