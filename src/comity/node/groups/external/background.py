"""Background work on an external backend: deleting expired keys, and following its change feed."""

from __future__ import annotations

from collections import deque

from comity.node.groups.keyed.replica import KeyedReplica
from comity.protocols.engine.contract import PLACE_BYTES, VALUES, EngineError, Fenced, Row, end_of
from comity.protocols.engine.core import EngineCore
from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

PAGE_ROWS, PAGE_BYTES = 200, 128 << 10
"""The number of rows that one step of the expiry sweep reads, and the size of their values that adds one
`SWEEP_INTERVAL_NS` to the pause after it.
"""
SWEEP_INTERVAL_NS, FAST_SWEEP_INTERVAL_NS = 2 * SECOND_NS, 20 * MILLISECOND_NS
POLL_INTERVAL_NS = 10 * MILLISECOND_NS


class ExpirySweeper:
    """A background task that scans the external backend repeatedly and deletes expired keys, unless the
    backend expires keys itself. After a failure it scans any backend, to learn when that is back.

    It speeds up while at least a tenth of the rows in a page have expired. Each node starts at a random
    position.
    """

    def __init__(self, group: KeyedReplica, core: EngineCore) -> None:
        self.group, self.core, self.context = group, core, group.context
        self.deadline_ns = self.context.now_ns + SWEEP_INTERVAL_NS
        self._next_row_key = VALUES + bytes([core.context.stream("sweep").below(256)])

    def tick(self) -> None:
        """Scan the next page of rows if it is due."""
        core, start, space = self.core, self._next_row_key, self.core.space
        if self.context.now_ns < self.deadline_ns:
            return
        is_needless = core.abilities is not None and core.abilities.expiry and not core.last_error
        if (
            is_needless
            or self.group.internal_operations
            or self.group.closed_reason
            or not self.group.can_migrate
        ):
            self._pause()
            return
        self.deadline_ns = NEVER
        core.ask(
            lambda engine: engine.scan(space, start, end_of(VALUES), PAGE_ROWS), self._on_page, self._pause
        )

    def _pause(self, error: EngineError | None = None) -> None:
        if error is not None and not isinstance(error, Fenced):
            self.core.last_error = str(error)
        self.deadline_ns = self.context.now_ns + SWEEP_INTERVAL_NS

    def _on_page(self, rows: list[Row]) -> None:
        self.core.last_error = ""
        expired = list(filter(self.core.expired, rows))
        rest_ns = SWEEP_INTERVAL_NS * (1 + sum([len(row.value or b"") for row in rows]) // PAGE_BYTES)
        many_expired = 10 * len(expired) >= len(rows) and bool(rows or self._next_row_key != VALUES)
        self._next_row_key = rows[-1].place + b"\0" if rows else VALUES

        def go_on(_: object = None) -> None:
            """Schedule the next page, once the deletions of this page's expired keys have finished."""
            if not self.group.internal_operations:
                self.deadline_ns = self.context.now_ns + (FAST_SWEEP_INTERVAL_NS if many_expired else rest_ns)

        for row in expired:
            self.group.export_key(row.place[PLACE_BYTES:], go_on)  # Reading an expired key deletes it.
        go_on()


class ExternalWatch:
    """Turns the backend's change feed into invalidations for client-side caches.

    A change may arrive before the reply to an earlier read, so it is held until the requests that were in
    flight at that time have been answered.
    """

    def __init__(self, group: KeyedReplica, core: EngineCore) -> None:
        self.group, self.core, self.context = group, core, group.context
        self.reliable = False
        """Whether every later change to a key that is read now will cause an invalidation."""
        self.deadline_ns = NEVER
        self._polling = False
        self._changes: deque[tuple[int, list[bytes]]] = deque()
        """The (arrival time, keys) of the changes whose invalidations wait for earlier requests."""

    def tick(self) -> None:
        """Send the invalidations whose earlier requests have all been answered, and poll the backend's change
        feed while any client needs it.
        """
        core, space = self.core, self.core.space
        while self._changes and self._changes[0][0] < self.group.oldest_ns():
            self.reliable = True
            self._invalidate(self._changes.popleft()[1])
        if self._polling:
            return
        if not (self.context.changes.enabled and core.abilities and core.abilities.watch):
            self._on_feed_lost()
            self.deadline_ns = NEVER
        elif self.deadline_ns == NEVER or self.context.now_ns >= self.deadline_ns:
            self._polling, self.deadline_ns = True, NEVER
            core.ask(lambda engine: engine.changes(space), self._on_changes, self._on_poll_failed)

    def on_local_write(self, key: bytes) -> None:
        """Invalidate a key that a local client has written, before that client gets its reply."""
        if self.reliable:
            self._invalidate([key])

    def _on_changes(self, places: list[bytes] | None) -> None:
        self._polling, self.deadline_ns = False, self.context.now_ns + POLL_INTERVAL_NS
        if places is None:
            self._on_feed_lost()
        else:
            keys = [place[PLACE_BYTES:] for place in places if place.startswith(VALUES)]
            self._changes.append((self.context.now_ns, keys + self.core.keys_with_ttl))
            self.core.keys_with_ttl = []

    def _on_poll_failed(self, error: EngineError) -> None:
        self._polling, self.deadline_ns = False, self.context.now_ns + SECOND_NS
        self._on_feed_lost()

    def _on_feed_lost(self) -> None:
        self._changes.clear()
        self.core.keys_with_ttl.clear()
        if self.reliable:
            self.reliable = False
            self.context.changes.invalidate_all()

    def _invalidate(self, keys: list[bytes]) -> None:
        if keys:
            self.context.changes.locked_keys += keys
            self.context.changes.publish()
