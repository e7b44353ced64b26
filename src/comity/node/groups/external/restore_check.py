"""Notices that a backend has gone back to an earlier state, for the clients that cache or watch keys.

Behind a pooler, a restore or a failover breaks no connection, and nothing reports the keys that it changes.
So while there are such clients, a replica makes a *round* every second in which it has used keys:

1. It reads its *mark*, a row with a counter. If that is lower than before, the backend has gone back.
2. It raises the counter. A later restore that undoes anything seen so far then undoes the mark too.
3. It reads the keys that it has used since the last round again, and reports those that differ. That covers a
   restore before step 2 which has kept the previous mark.

If step 2 fails, as on a read-only or full backend, the next round reads the same keys again. An idle replica
only reads its mark. The mark has the form of a WATCH's row, so every release expires it.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial

from xxhash import xxh3_64_intdigest

from comity.node.clients.watched_keys import WatchedKeys
from comity.node.groups.external.background import is_resting
from comity.node.groups.external.layout import watch_place
from comity.node.groups.keyed.replica import KeyedReplica
from comity.protocols.engine.contract import PLACE_BYTES, VALUES, Engine, EngineError, Row, Space
from comity.protocols.engine.core import EngineCore
from comity.replica import NEVER
from comity.store.leaderless.registers import client_data, encode_register, expires_ms
from comity.units import MIB, SECOND_NS

ROUND_INTERVAL_NS, IDLE_INTERVAL_NS = SECOND_NS, 2 * SECOND_NS
MARK_LIFETIME_MS = 24 * 3_600_000
"""A mark with less than half of this left is renewed."""
MAX_SEEN_BYTES = 16 * MIB
"""If the keys of a round take more memory, all keys are reported instead."""
KEY_OVERHEAD_BYTES = 150
CHANGED = -1
"""In place of a digest: reads have found different values."""


class RestoreCheck:
    """The rounds of one replica. `report` gets the keys that may have gone back, or None for all."""

    def __init__(
        self,
        group: KeyedReplica,
        core: EngineCore,
        watches: WatchedKeys,
        has_caches: Callable[[], bool],
        report: Callable[[list[bytes] | None], None],
    ) -> None:
        self.group, self.core, self.context = group, core, group.context
        self.deadline_ns = NEVER
        self._watches, self._has_caches, self._report = watches, has_caches, report
        self._place = b""
        self._counter = 0
        """The highest value that the mark has had."""
        self._is_marked = False
        """Whether the mark was written with that value, so that a lower one means a restore."""
        self._has_used_keys = self._is_in_round = False
        self._seen: dict[bytes, int] = {}
        """The digest of each row that was used since the last round, by row key."""
        self._seen_bytes = 0
        self._checked: dict[bytes, int] = {}
        """The same for the rows that the current round reads."""

    def on_read(self, rows: Iterable[Row]) -> None:
        """Note rows from which clients may get replies."""
        self._add(self._use(rows))

    def on_local_writes(self, rows: Iterable[Row]) -> None:
        """Note rows that this node has written. Their earlier values have been invalidated."""
        digests = self._use(rows)
        self._add(digests)
        for place, digest in digests.items():
            self._checked.pop(place, None)
            if place in self._seen:
                self._seen[place] = digest

    def on_keys_used(self) -> None:
        """Let the next round raise the mark."""
        self._has_used_keys = True
        if not self._is_in_round:
            self.deadline_ns = min(self.deadline_ns, self.context.now_ns + ROUND_INTERVAL_NS)
            self.context.dirty_groups[self.group.key] = None

    def _use(self, rows: Iterable[Row]) -> dict[bytes, int]:
        """Note that rows were used, and return the digests of those that a client may cache."""
        has_caches = self._has_caches()
        if has_caches or not self._watches.is_empty:
            self.on_keys_used()
        if not has_caches:
            return {}
        return {row.place: _digest_of(row) for row in rows if row.place.startswith(VALUES)}

    def _add(self, digests: Mapping[bytes, int]) -> None:
        seen = self._seen
        for place, digest in digests.items():
            if place in seen:
                seen[place] = digest if seen[place] == digest else CHANGED
            elif self._seen_bytes <= MAX_SEEN_BYTES:
                seen[place] = digest
                self._seen_bytes += len(place) + KEY_OVERHEAD_BYTES

    def tick(self) -> None:
        """Begin a round if one is due. Stop once no client depends on them."""
        if self.context.now_ns < self.deadline_ns:
            return
        self.deadline_ns = NEVER
        self._watches.prune()
        if is_resting(self.group, self.core) or (self._watches.is_empty and not self._has_caches()):
            self._seen, self._seen_bytes, self._is_marked, self._has_used_keys = {}, 0, False, False
            return
        self._place = self._place or watch_place(self.context.random_bytes(16))
        self._is_in_round, space, places = True, self.core.space, [self._place]
        self.core.ask(lambda engine: engine.read(space, places)[0], self._on_mark, self._end_round)

    def _on_mark(self, mark: Row) -> None:
        counter, now_ms = int.from_bytes(client_data(mark.value or b"")[:8]), self.context.wall_ms
        if self._is_marked and counter < self._counter:
            self.context.log_event("backend went back", keyspace=self.group.keyspace_name)
            self._seen, self._seen_bytes, self._is_marked = {}, 0, False
            self._watches.abort_all()
            self._report(None)
        is_old = self._is_marked and expires_ms(mark.value) < now_ms + MARK_LIFETIME_MS // 2
        if not (self._has_used_keys or is_old):
            self._end_round()
            return
        counter = max(counter, self._counter) + 1
        space, end_ms = self.core.space, now_ms + MARK_LIFETIME_MS
        # Without the last byte, a flush would take the row for a watch from before format 16, and delete it.
        data = counter.to_bytes(8) + b"-"
        mark = mark._replace(value=encode_register(data, now_ms, end_ms), expires_ms=end_ms)
        checked, size_bytes = self._seen, self._seen_bytes
        self._checked, self._seen, self._seen_bytes, self._has_used_keys = checked, {}, 0, False
        self.core.ask(
            partial(_mark_and_read, space, None if self.core.write_error else mark, list(checked)),
            partial(self._on_checked, counter, size_bytes),
            lambda _: self._on_check_failed(size_bytes),
        )

    def _on_checked(self, counter: int, size_bytes: int, result: tuple[bool, dict[bytes, int]]) -> None:
        has_written_mark, digests = result
        checked, self._checked = self._checked, {}
        is_complete = size_bytes <= MAX_SEEN_BYTES
        if has_written_mark:
            self._counter, self._is_marked = counter, True
        else:  # The previous mark does not cover these keys, so those that stay cached are read again.
            self._has_used_keys = True
            if is_complete:
                self._add({place: digest for place, digest in checked.items() if digest == digests[place]})
        changed = [place[PLACE_BYTES:] for place, digest in checked.items() if digest != digests[place]]
        self._report(changed if is_complete else None)
        self._end_round()

    def _on_check_failed(self, size_bytes: int) -> None:
        checked, self._checked = self._checked, {}
        self._has_used_keys = True
        self._add(checked)
        self._seen_bytes = max(self._seen_bytes, size_bytes)  # Keys may have been left out.
        self._end_round()

    def _end_round(self, _: object = None) -> None:
        self._is_in_round = False
        if self._has_used_keys or self._is_marked:
            interval_ns = ROUND_INTERVAL_NS if self._has_used_keys else IDLE_INTERVAL_NS
            self.deadline_ns = self.context.now_ns + interval_ns


def _digest_of(row: Row) -> int:
    return xxh3_64_intdigest(row.value or b"")


def _mark_and_read(
    space: Space, mark: Row | None, places: list[bytes], engine: Engine
) -> tuple[bool, dict[bytes, int]]:
    """Try to write the mark, and then read the rows. Return whether it was written, and each row's digest."""
    has_written_mark = False
    if mark is not None:
        with suppress(EngineError):
            has_written_mark = all(engine.write(space, [mark]))
    digests: dict[bytes, int] = {}
    while (done := len(digests)) < len(places):
        rows = engine.read(space, places[done : done + engine.abilities.keys_at_once])
        digests.update({row.place: _digest_of(row) for row in rows})
    return has_written_mark, digests
