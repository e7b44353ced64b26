"""The migration source for an external backend, and cleanup of the namespaces that are left behind.

The worker first raises the backend's fence (the lowest epoch whose writes it accepts) to the catalogue
version at which the migration began. From then on, only nodes that know of the migration can write, and they
store a dirty marker (an extra row) with each key or CLIENT ONCE record that they change. The freeze raises
the fence again. No node is waited for: the backend rejects late writes from a paused node.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import msgspec

from comity.keyspaces.catalogue import Catalogue
from comity.node.control.migration.client_export import import_command
from comity.node.control.migration.log_source import KeyCopies, MigrationSource
from comity.node.groups.external.layout import ALL_MARKS, CLIENTS, MARK_AREAS
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.external.whole_keys import Page, with_nodes
from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import (
    ERASED,
    MARKS,
    PLACE_BYTES,
    VALUES,
    Claim,
    Engine,
    EngineError,
    Fenced,
    Full,
    Rejected,
    Row,
    Space,
    attachable,
    end_of,
    is_attachable,
    place_of,
)
from comity.replica import NEVER
from comity.store.commands.migration import decode_give_reply
from comity.store.leaderless.registers import client_data
from comity.store.sessions.client_sessions import ClientRecord
from comity.units import MILLISECOND_NS, SECOND_NS

RETRY_NS = 100 * MILLISECOND_NS
ERASE_RETRY_NS = 60 * SECOND_NS
MAX_CONCURRENT_ERASES = 4

_MARKED_AREAS = {marks: area for area, marks in MARK_AREAS.items()}


class ExternalSource(MigrationSource):
    """A migration source that scans an external backend, with one idempotent call in flight at a time."""

    group: ExternalGroup

    def __init__(self, group: ExternalGroup, since: int, on_ready: Callable[[int], None]) -> None:
        super().__init__(group, b"", on_ready)
        self.context = group.context
        self.space = group.claim.at(since)
        self._fenced_epoch = -1
        """The highest fencing epoch that the backend has confirmed. It rejects writes from lower epochs."""
        self._freeze_version = 0
        """The catalogue version that froze the source; 0 while it is not frozen."""
        self._rows_per_call = 0
        """The backend's limit on rows per call, known once it has confirmed the first fence."""
        self._scan_positions = {area: area for area in MARK_AREAS}
        """Where to resume each unfinished scan of the backend: of values, of clients, and of markers."""
        self._marker_scan_epoch = -1
        """The value of `_fenced_epoch` when the latest scan for changed keys began, or -1 if none has begun.
        If it is that of the freeze, writes were already fenced off, so that scan misses no change.
        """
        self._places_to_read: OrderedDict[bytes, None] = OrderedDict()
        self._markers_to_delete: list[Row] = []
        self._ready_copies: KeyCopies = []
        self._ready_sessions: list[tuple[bytes, ClientRecord]] = []
        self._changed_key_count = self._next_call_ns = 0

    def next_batch(self, limit: int) -> KeyCopies:
        """Return the keys read since the last call, and start the next backend call unless one is in flight
        or backing off.
        """
        found, self._ready_copies = self._ready_copies, []
        self.keys_copied += len(found)
        if self.context.now_ns >= self._next_call_ns:
            self._start_next_call(limit)
        return found

    def next_sessions(self) -> list[bytes] | None:
        found, self._ready_sessions = self._ready_sessions, []
        return import_command(found, []) if found else None

    def _start_next_call(self, limit: int) -> None:
        """Start the most urgent backend call: raise the fence, read changed keys, delete their markers, or
        scan.
        """
        space, marks = self.space, self._markers_to_delete
        if self._fenced_epoch < space.epoch:
            self._call(partial(fence_existing_namespace, space), partial(self._on_fenced, space.epoch))
        elif self._places_to_read:
            places = list(islice(self._places_to_read, self._rows_per_call))
            self._call(lambda engine: with_nodes(engine, space, engine.read(space, places)), self._queue_rows)
        elif marks:
            self._call(lambda engine: engine.write(space, marks), self._on_markers_deleted)
        elif self._scan_positions:
            area, start = next(iter(self._scan_positions.items()))
            limit = limit if area == VALUES else self._rows_per_call
            end = ALL_MARKS.end if area == MARKS else end_of(area)
            self._call(
                lambda engine: with_nodes(engine, space, engine.scan(space, start, end, limit)),
                partial(self._on_page, area),
            )

    def _call[Result](self, call: Callable[[Engine], Result], on_result: Callable[[Result], None]) -> None:
        def done(result: Result) -> None:
            self._next_call_ns = 0
            self.group.core.report_read("")
            on_result(result)
            self.on_ready(0)

        def failed(error: EngineError) -> None:
            self._next_call_ns = self.context.now_ns + RETRY_NS
            self.group.core.report_read(str(error))
            if isinstance(error, Rejected) and not isinstance(error, Full):  # Space may soon be freed.
                self.fatal_error = f"external backend: {error}"
            elif isinstance(error, Fenced):
                self.error = f"external backend: {error}"

        self._next_call_ns = NEVER
        self.group.call_backend(call, done, failed)

    def _on_fenced(self, epoch: int, rows_per_call: int) -> None:
        self._fenced_epoch, self._rows_per_call = epoch, rows_per_call

    def _on_markers_deleted(self, _: object) -> None:
        self._markers_to_delete = []

    def _on_page(self, area: bytes, page: Page) -> None:
        """Handle a scanned page. `area` is `MARKS` for the dirty markers of both keys and clients."""
        rows = page.rows
        if not rows:
            del self._scan_positions[area]
            self.frozen = (
                area == MARKS and bool(self._freeze_version) and self._marker_scan_epoch == self.space.epoch
            )
            return
        self._scan_positions[area] = rows[-1].place + b"\0"
        if area != MARKS:
            self._queue_rows(page)
            return
        self._places_to_read.update({_MARKED_AREAS[row.place[:1]] + row.place[1:]: None for row in rows})
        self._changed_key_count += len(rows)
        if (
            not self._freeze_version
        ):  # Deletes are conditional on the version, so a marker that was rewritten survives.
            self._markers_to_delete = [row._replace(value=None) for row in rows]

    def _queue_rows(self, page: Page) -> None:
        for row in page.rows:
            key = row.place[PLACE_BYTES:]
            self._places_to_read.pop(row.place, None)
            if row.place.startswith(CLIENTS):
                self._queue_session(key, row.value)
                continue
            try:
                reply = self.group.executor.export(key, page.snapshot, page.abilities)
                self._ready_copies.append((key, decode_give_reply(reply)))
            except ValueError, msgspec.MsgspecError:
                self.fatal_error = (
                    f"the row of {key[:64]!r} was not written by comity: overwrite that key with SET"
                )

    def _queue_session(self, client: bytes, value: bytes | None) -> None:
        if value is None:
            return
        try:
            record = msgspec.msgpack.decode(client_data(value), type=ClientRecord)
            self._ready_sessions.append((client, record))
        except msgspec.MsgspecError:
            self.fatal_error = f"the row of client {client[:64]!r} was not written by comity: delete that row"

    def requeue(self, keys: list[bytes]) -> None:
        """Queue these keys to be read and copied again."""
        self._places_to_read.update(dict.fromkeys(map(place_of, keys)))

    def rewind(self) -> None:
        """Restart the scan of all values."""
        self._scan_positions[VALUES] = VALUES

    @property
    def is_drained(self) -> bool:
        """Whether the backend has confirmed the fence, all scans have finished, and every key has been passed
        to the worker.
        """
        unread = self._scan_positions or self._places_to_read or self._markers_to_delete
        return (
            not (unread or self._ready_copies or self._ready_sessions)
            and self._fenced_epoch == self.space.epoch
        )

    def collect_changes(self) -> int:
        """Queue another scan for the markers of changed keys, and return the number of keys that the previous
        scan found.

        The result is `NEVER` (a huge number) before the first scan, at least 1 while a freeze is pending, and
        0 once frozen.
        """
        if self.frozen:
            return 0
        new_keys = self._changed_key_count if self._marker_scan_epoch >= 0 else NEVER
        self._scan_positions[MARKS], self._marker_scan_epoch, self._changed_key_count = (
            MARKS,
            self._fenced_epoch,
            0,
        )
        return max(new_keys, bool(self._freeze_version))

    def freeze(self, since: int, absent: Sequence[int]) -> None:
        """Request a higher fence, so that the backend will reject writes routed under an older catalogue."""
        self.space, self._freeze_version = self.group.claim.at(since), since

    def unfreeze(self) -> None:
        """Cancel the freeze. The fence can stay, because nodes now write under a newer catalogue version."""
        super().unfreeze()
        self._freeze_version = 0


def fence_existing_namespace(space: Space, engine: Engine) -> int:
    """Raise the fence of an existing namespace, and return the backend's limit on rows per call."""
    # Fail if the backend has lost the namespace: a fence would make it look empty.
    engine.read(space, [VALUES])
    engine.fence(space)
    return engine.abilities.keys_at_once


@dataclass(eq=False)
class NamespaceCleaner:
    """Erases the namespaces in external backends that no group uses any more. Runs in the controller."""

    context: NodeContext
    _next_attempt_ns: dict[str, int] = field(default_factory=dict)
    """When to make the next call for each namespace; `NEVER` while one is in flight or once it is empty."""
    _erased_namespaces: set[str] = field(default_factory=set)

    def next_change(self, catalogue: Catalogue) -> Catalogue | None:
        """Start the next backend calls that erase unused namespaces. Return the catalogue without the
        namespaces that are now empty, or None if there are none.
        """
        left = catalogue.leftovers
        self._erased_namespaces &= left.keys()
        self._next_attempt_ns = {name: self._next_attempt_ns.get(name, 0) for name in left}
        free_slots = max(
            0,
            MAX_CONCURRENT_ERASES - sum(attempt_ns == NEVER for attempt_ns in self._next_attempt_ns.values()),
        )
        for name in sorted(left, key=self._next_attempt_ns.__getitem__)[:free_slots]:
            if self._next_attempt_ns[name] <= self.context.now_ns:
                self._next_attempt_ns[name] = NEVER
                callbacks = partial(self._on_erased, name), partial(self._on_error, name)
                self.context.call_engine(left[name], partial(_erase, name), *callbacks)
        kept = {name: url for name, url in left.items() if name not in self._erased_namespaces}
        return msgspec.structs.replace(catalogue, leftovers=kept) if self._erased_namespaces else None

    def _on_erased(self, name: str, empty: bool) -> None:
        if empty:
            self._erased_namespaces.add(name)
        else:
            self._next_attempt_ns[name] = self.context.now_ns

    def _on_error(self, name: str, error: EngineError) -> None:
        self.context.log_event(
            "erasing in an engine failed, and is tried again", space=name, reason=str(error)
        )
        self._next_attempt_ns[name] = self.context.now_ns + ERASE_RETRY_NS


def _erase(space: str, engine: Engine) -> bool:
    """Fence off all writes to a namespace and erase some of its rows. Return whether nothing is left to do,
    because it is empty or has been attached since.
    """
    claim = Claim.parse(space)
    if not is_attachable(engine):
        engine.fence(Space(claim.name, ERASED))
    elif not attachable(engine).retire(claim.latest):
        return True
    return engine.erase(claim.name)
