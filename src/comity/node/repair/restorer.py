"""Executes a `RepairOrder`: fills a new storage engine, or replaces single groups in the current one.

A new engine takes each group from the old one if that is readable, and otherwise from a peer. The old engine
is not changed. A single group is staged as another generation, like any snapshot. A crash at any point leaves
the order in place, and the repair then starts again.

A stopped node's catalogue does not advance, while its peers may split, move or drop a shard. When it cannot
get a group, it reads a peer's catalogue. If the group has been deleted, it copies the metadata group instead.
"""

from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from comity.keyspaces.catalogue import EMPTY, Catalogue, CatalogueDecoder
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.factory import ReplicaFactory
from comity.node.repair.download import Download
from comity.node.repair.groups import (
    StoredGroup,
    catalogue_groups,
    configured_groups,
    fits,
    is_deleted,
    is_outdated,
    may_supply,
)
from comity.node.repair.hooks import RepairHooks
from comity.node.runtime.messages.repair import (
    Chunk,
    ChunkResponse,
    Position,
    RepairOffer,
    RepairOrder,
)
from comity.replica import NodeId, Protocol, Record, Recovered, View
from comity.store.engines import Engine, layout
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import EngineError, SnapshotError, StoreError
from comity.store.persistence.meta import EMPTY as EMPTY_META
from comity.store.persistence.meta import Meta, decode_meta, encode_meta
from comity.store.persistence.snapshots import SnapshotReceiver
from comity.units import MILLISECOND_NS

DONOR_TIMEOUT_NS = 3000 * MILLISECOND_NS
"""A peer that has not renewed its offer for this long no longer supplies the group."""
MAX_FAILURES = 5
"""After this many failed transfers of a group, the node gives up its turn and reports that it is waiting."""
RETRY_NS = 10_000 * MILLISECOND_NS
"""The pause after a failure of this node's disk, before the repair starts again."""
CATALOGUE_INTERVAL_NS = 5000 * MILLISECOND_NS
"""How often a stopped node that cannot get a group reads a peer's catalogue."""

type Steps[Result] = Generator[None, None, Result]
"""A procedure that yields whenever it waits. It is resumed after every event that may end the wait."""


@dataclass(eq=False)
class Restorer:
    """Restores the data of replicas that are not running."""

    factory: ReplicaFactory
    hooks: RepairHooks
    order: RepairOrder
    metadata: MetadataGroup
    on_finished: Callable[[], None]
    waiting: str = ""
    """Why the repair cannot continue, apart from waiting for its turn, or ""."""
    wants_turn: bool = True
    has_turn: bool = False
    """Whether this node may copy from its peers. The coordinator sets it, and then calls `resume`."""
    wanted: tuple[int, ...] = ()
    """The groups for which offers are needed now."""
    copied_bytes: int = 0
    _offers: dict[NodeId, tuple[int, dict[int, Position]]] = field(default_factory=dict)
    """The time and the content of each peer's last offer."""
    _download: Download | None = None
    _peer_catalogue: Catalogue | None = None
    """The catalogue that was last read from a peer."""
    _catalogue_due_ns: int = 0

    def __post_init__(self) -> None:
        self.context = self.factory.context
        self._steps = self._run()

    # -- events

    def resume(self) -> None:
        """Continue as far as possible without waiting."""
        next(self._steps, None)

    def on_offer(self, peer: NodeId, offer: RepairOffer) -> None:
        self._offers[peer] = (self.context.now_ns, offer.positions)

    def on_response(self, response: ChunkResponse) -> None:
        if self._download is not None:
            self._download.on_response(response)
            self.resume()

    # -- the procedure

    def _run(self) -> Steps[None]:
        while True:
            try:
                yield from self._attempt()
            except (OSError, StoreError) as error:
                self._wait(f"the repair has failed, and will be retried: {error}")
                retry_ns = self.context.now_ns + RETRY_NS
                if not self.order.replaces_engine and self.context.note_corruption(error):
                    if not self.order.stops_node:
                        self.context.fail(f"the storage engine failed: {error}")
                        return
                    self.order = self.order.merged(RepairOrder(reason=str(error), replaces_engine=True))
                    retry_ns = 0
                yield from self._job(self.hooks.abandon)
                while self.context.now_ns < retry_ns:
                    yield
            else:
                self.on_finished()
                return

    def _attempt(self) -> Steps[None]:
        replaces_engine = self.order.replaces_engine or self.hooks.source is None
        while shortage := self.hooks.space_shortage():
            self._wait(shortage)
            yield
        self.waiting = ""
        target = yield from self._job(partial(self.hooks.begin, replaces_engine))
        default, *others = configured_groups(self.factory)
        catalogue = yield from self._restore_catalogue(default, target)
        # The groups that no peer can supply come first, so that a hopeless repair ends early.
        others += catalogue_groups(self.factory, catalogue)
        deleted = []
        for group in sorted(others, key=lambda group: group.is_restorable):
            exists = yield from self._restore(group, target)
            if not exists:
                deleted.append(group.number)
        # With its old catalogue, the node would start the replicas of these groups without their data.
        while self.order.stops_node and not all(is_deleted(number, catalogue) for number in deleted):
            yield from self._restore_from_peer(default, target)
            catalogue = yield from self._job(partial(_catalogue_in, target))
        self.wanted = ()
        yield from self._job(target.sync)
        yield from self._job(self.hooks.finish)

    def _restore_catalogue(self, default: StoredGroup, target: Engine) -> Steps[Catalogue]:
        """Give `target` the metadata group, and return a catalogue that knows all of this node's groups."""
        if not self.order.stops_node:
            while not self.metadata.ready:
                yield
            return self.metadata.catalogue
        yield from self._restore(default, target)
        if is_outdated(self.factory, (yield from self._job(partial(_catalogue_in, target)))):
            yield from self._restore_from_peer(default, target)
        return (yield from self._job(partial(_catalogue_in, target)))

    def _restore(self, group: StoredGroup, target: Engine) -> Steps[bool]:
        """Give `target` correct data of one group. Return False if the cluster has deleted the group."""
        if group.number not in self.order.groups:
            if target is self.hooks.source or (yield from self._carry_over(group, target)):
                return True
            if not group.is_expected:
                return True
            if group.number and group.is_restorable and self._fits_empty_state(group):
                return True  # The WAL has the whole log.
        while not group.is_restorable:
            if self._is_deleted(group):
                return False
            self._wait(group.rebuild_advice)
            yield from self._read_peer_catalogue(group)
            yield
        return (yield from self._restore_from_peer(group, target))

    def _restore_from_peer(self, group: StoredGroup, target: Engine) -> Steps[bool]:
        self.wanted = (group.number,)
        failed: list[NodeId] = []
        while True:
            donor = yield from self._choose_donor(group, failed)
            if not donor:
                return False
            if (yield from self._copy(group, donor, target)):
                self.context.log_event("shard restored", group=group.name, donor=donor)
                return True
            failed.append(donor)
            self._offers.pop(donor, None)

    def _wait(self, reason: str) -> None:
        """Report that the repair is stuck, and let other nodes take their turns."""
        self.waiting, self.wants_turn, self.has_turn = reason, False, False

    def _job[Result](self, work: Callable[[], Result]) -> Steps[Result]:
        """Run `work` as a storage job, and return its result or raise its error."""
        results: list[Result] = []
        errors: list[Exception] = []
        is_done = False

        def run() -> None:
            try:
                results.append(work())
            except (OSError, StoreError) as error:
                errors.append(error)

        def then() -> None:
            nonlocal is_done
            is_done = True
            self.resume()

        self.factory.jobs.add("repair", run, then)
        while not is_done:
            yield
        if errors:
            raise errors[0]
        return results[0]

    # -- from the old engine

    def _carry_over(self, group: StoredGroup, target: Engine) -> Steps[bool]:
        """Copy a group from the old engine. Return False, and leave nothing of it, if it is unreadable."""
        source, span = self.hooks.source, layout.group_range(group.number)
        if source is None:
            return False
        cursor: bytes | None = span[0]
        try:
            while cursor is not None:
                cursor = yield from self._job(partial(self._copy_slice, source, target, cursor, span[1]))
        except EngineError as error:
            if not error.corrupt:
                raise
            yield from self._job(partial(target.write, (), [span]))
            return False
        return True

    def _copy_slice(self, source: Engine, target: Engine, start: bytes, end: bytes) -> bytes | None:
        """Copy about one chunk of a key range, and return the next key, or None after the last."""
        pairs: list[tuple[bytes, bytes]] = []
        size, following = 0, None
        for key, value in source.scan(start, end):
            if size >= self.context.bounds.snapshot_chunk_bytes:
                following = key
                break
            pairs.append((key, value))
            size += len(key) + len(value)
        target.write(pairs)
        self.copied_bytes += size
        return following

    def _fits_empty_state(self, group: StoredGroup) -> bool:
        records = self.factory.wal.peek_recovered(group.number)
        return fits(self.context.node, group, Recovered(records=records))

    # -- groups that move or disappear meanwhile

    @property
    def _catalogue(self) -> Catalogue:
        return (self._peer_catalogue or EMPTY) if self.order.stops_node else self.metadata.catalogue

    def _is_deleted(self, group: StoredGroup) -> bool:
        if self.order.stops_node:
            return is_deleted(group.number, self._catalogue)
        return not self.factory.router.handles_of(group.number)

    def _read_peer_catalogue(self, missing: StoredGroup) -> Steps[None]:
        """If that is due, fetch the first chunk of the metadata group's snapshot, which has the catalogue."""
        if not self.order.stops_node or not missing.number:
            return
        self.wanted = (0, missing.number)
        if self.context.now_ns < self._catalogue_due_ns or not (offers := self._offers_of(0)):
            return
        donor = max(offers, key=offers.__getitem__)
        download = self._download = Download(self.context, donor, 0, offers[donor].index)
        while not (taken := download.take()) and self._offer_of(donor, 0):
            yield
        self._catalogue_due_ns = self.context.now_ns + CATALOGUE_INTERVAL_NS
        if taken and (chunk := taken[0][1].chunk) is not None:
            receiver = SnapshotReceiver(MemoryEngine(), 0)
            with suppress(SnapshotError):
                _stage(receiver, [(b"", chunk)], EMPTY_META.generation)
                self._peer_catalogue = _catalogue_of(receiver.staged_meta())

    # -- from a peer

    def _offers_of(self, number: int) -> dict[NodeId, Position]:
        return {peer: at for peer in self._offers if (at := self._offer_of(peer, number))}

    def _offer_of(self, peer: NodeId, number: int) -> Position | None:
        at_ns, positions = self._offers.get(peer, (0, {}))
        is_allowed = may_supply(peer, number, self.order, self._catalogue)
        if self.context.now_ns - at_ns > DONOR_TIMEOUT_NS or not is_allowed:
            return None
        return positions.get(number)

    def _choose_donor(self, group: StoredGroup, failed: list[NodeId]) -> Steps[NodeId]:
        """Wait for an offer and for this node's turn. Return the peer with the newest state, preferring those
        that have not failed, or 0 if the group has been deleted.
        """
        since_ns = self.context.now_ns
        while not self._is_deleted(group):
            offers = self._offers_of(group.number)
            if len(failed) >= MAX_FAILURES:
                failed.clear()
                self._wait(f"no peer has a state of {group.name} that is recent enough")
                retry_ns = self.context.now_ns + DONOR_TIMEOUT_NS
                while self.context.now_ns < retry_ns:
                    yield from self._read_peer_catalogue(group)
                    yield
            elif offers:
                self.wants_turn = True
                if self.has_turn:
                    return max(offers, key=lambda peer: (peer not in failed, offers[peer]))
            elif self.context.now_ns - since_ns > DONOR_TIMEOUT_NS:
                self._wait(group.no_peer_advice)
                yield from self._read_peer_catalogue(group)
            yield
        return 0

    def _copy(self, group: StoredGroup, donor: NodeId, target: Engine) -> Steps[bool]:
        """Copy and install the donor's snapshot. Return False if that fails because of the donor."""
        number, offered = group.number, self._offer_of(donor, group.number)
        assert offered is not None
        current = (yield from self._job(partial(_meta_in, target, number))).generation
        receiver = SnapshotReceiver(target, number)
        download = self._download = Download(self.context, donor, number, offered.index)
        while True:
            while not (taken := download.take()):
                if self._offer_of(donor, number) is None:
                    return False
                yield
            chunks = [(cursor, response.chunk) for cursor, response in taken if response.chunk is not None]
            if len(chunks) < len(taken):
                return False
            cursor, first = chunks[0]
            if not cursor and not (yield from self._prepare_wal(group, first, taken[0][1].view)):
                return False
            try:
                yield from self._job(partial(_stage, receiver, chunks, current))
                if not cursor and not number and not self._has_current_catalogue(receiver.staged_meta()):
                    return False
                self.waiting = ""
                self.copied_bytes += sum(len(chunk.data) for _, chunk in chunks)
                if not chunks[-1][1].next_cursor:
                    yield from self._job(partial(_install, target, number, receiver.completed_meta()))
                    return True
            except SnapshotError:
                return False

    def _has_current_catalogue(self, meta: Meta) -> bool:
        return not is_outdated(self.factory, _catalogue_of(meta))

    def _prepare_wal(self, group: StoredGroup, chunk: Chunk, view: View | None) -> Steps[bool]:
        """Return whether the snapshot fits the group's WAL records. If it was written under a view that this
        replica has missed, first adopt that view durably, as a running replica would have.
        """
        wal, protocol = self.factory.wal, group.protocol
        assert isinstance(protocol, Protocol)
        records = wal.peek_recovered(group.number)
        added: list[Record] = []
        if view is not None and protocol.adopt_view is not None:
            added += protocol.adopt_view(records, view, chunk.term)
        state = Recovered(
            records=[*records, *added], applied=chunk.index, applied_term=chunk.term, members=chunk.members
        )
        if not fits(self.context.node, group, state):
            return False
        if added:
            wal.add_to_recovered(group.number, added)
            while not wal.idle:
                yield
        return True


def _meta_in(engine: Engine, number: int) -> Meta:
    data = engine.get(layout.meta_key(number))
    return EMPTY_META if data is None else decode_meta(data, number)


def _catalogue_of(meta: Meta) -> Catalogue:
    return CatalogueDecoder().read(meta.catalogue)[0] if meta.catalogue else EMPTY


def _catalogue_in(engine: Engine) -> Catalogue:
    return _catalogue_of(_meta_in(engine, 0))


def _stage(receiver: SnapshotReceiver, chunks: list[tuple[bytes, Chunk]], current: int) -> None:
    for cursor, chunk in chunks:
        receiver.stage(chunk.index, chunk.term, chunk.members, cursor, chunk.next_cursor, chunk.data, current)


def _install(engine: Engine, number: int, meta: Meta) -> None:
    """Make a staged snapshot the group's data, and delete the other generations."""
    engine.write(
        [(layout.meta_key(number), encode_meta(meta))], layout.other_generations(number, meta.generation)
    )
