"""Deletes expired keys that a backend's indexes find, however many other keys it has.

A driver may offer `_scan_index` for that; see `server.external._postgresql_expiry`. As in `headers`, it
counts only if the driver's own class defines it. The indexes are only hints, because a key is deleted by
reading it. `ExpirySweeper` still scans all keys. It needs no index, and lets nodes share a large backlog.
"""

from collections.abc import Callable
from typing import NamedTuple

from comity.node.groups.external.background import (
    FAST_SWEEP_INTERVAL_NS,
    PAGE_ROWS,
    delete_expired,
    is_resting,
    rest_after_ns,
)
from comity.node.groups.external.headers import index_scanner
from comity.node.groups.external.layout import ALL_VALUES
from comity.node.groups.keyed.replica import KeyedReplica
from comity.protocols.engine.chores import Chore
from comity.protocols.engine.contract import Engine, EngineError, Range, Rejected, Space
from comity.protocols.engine.core import EngineCore
from comity.replica import NEVER
from comity.store.leaderless.registers import first_deadline
from comity.units import SECOND_NS

LAP_INTERVAL_NS = 10 * SECOND_NS
"""The pause at the end of an index, and while there is none."""


class Page(NamedTuple):
    """The result of one step through an index."""

    expired: list[bytes]
    """The keys of the rows with expired data."""
    next_position: bytes
    """Where the next step starts. It is empty at the end of the index."""
    rest_ns: int


LAST_PAGE = Page([], b"", LAP_INTERVAL_NS)
Finder = Callable[[Engine, Space, bytes, int], Page]
"""Returns the page at a position, given the time in Unix milliseconds."""


def _entries(engine: Engine, space: Space, index: str, positions: Range) -> list[tuple[bytes, bytes]]:
    scan = index_scanner(engine)
    return (scan and scan(engine, space, index, positions, PAGE_ROWS)) or []


def find_expired_keys(engine: Engine, space: Space, start: bytes, now_ms: int) -> Page:
    """Return the keys whose own TTL has passed. In their index, a position begins with the expiry time."""
    entries = _entries(engine, space, "expiry", Range(start, (now_ms + 1).to_bytes(8)))
    places = [place for _, place in entries]
    if len(entries) < PAGE_ROWS:
        return LAST_PAGE._replace(expired=places)
    return Page(places, entries[-1][0] + b"\0", FAST_SWEEP_INTERVAL_NS)


def find_expired_fields(engine: Engine, space: Space, start: bytes, now_ms: int) -> Page:
    """Read hashes that may have field TTLs. Their index does not know the times."""
    if not (entries := _entries(engine, space, "fields", Range(start, ALL_VALUES.end))):
        return LAST_PAGE
    rows = engine.read(space, [place for _, place in entries])
    expired = [row.place for row in rows if 0 < first_deadline(row.value or b"") <= now_ms]
    rest_ns = rest_after_ns(rows, len(expired))
    if len(rows) == len(entries) < PAGE_ROWS:
        return Page(expired, b"", max(rest_ns, LAP_INTERVAL_NS))
    many_expired = 10 * len(expired) >= len(rows)
    return Page(
        expired, entries[len(rows) - 1][0] + b"\0", FAST_SWEEP_INTERVAL_NS if many_expired else rest_ns
    )


class IndexSweeper:
    """A background task that goes through one index repeatedly, once `start` is called.

    It keeps its position within a lap, so keys that cannot be deleted do not hide the later ones.
    """

    def __init__(self, group: KeyedReplica, core: EngineCore, find: Finder) -> None:
        self.group, self.core, self.context, self._find = group, core, group.context, find
        self.deadline_ns = NEVER
        self._has_started = False
        self._position = b""
        self._logged_refusal = ""

    def start(self) -> None:
        """Begin, unless it has begun."""
        if not self._has_started:
            self._has_started, self.deadline_ns = True, self.context.now_ns

    def tick(self) -> None:
        """Ask for the next page if it is due."""
        if self.context.now_ns < self.deadline_ns:
            return
        if self.core.trouble or is_resting(self.group, self.core):
            self._rest(LAP_INTERVAL_NS)
            return
        self.deadline_ns = NEVER
        space, start, now_ms = self.core.space, self._position, self.context.wall_ms
        find = Chore(lambda engine: self._find(engine, space, start, now_ms))
        self.core.ask(find, self._on_page, self._on_error)

    def _rest(self, rest_ns: int) -> None:
        self.deadline_ns = self.context.now_ns + rest_ns

    def _on_page(self, page: Page) -> None:
        self._position = page.next_position
        delete_expired(self.group, page.expired, lambda: self._rest(page.rest_ns))

    def _on_error(self, error: EngineError) -> None:
        """Leave the backend's health to `HealthCheck`, because clients are served without an index."""
        if isinstance(error, Rejected) and str(error) != self._logged_refusal:
            self._logged_refusal = str(error)
            self.core.context.note("expiry index is unusable", reason=str(error))
        self._rest(LAP_INTERVAL_NS)
