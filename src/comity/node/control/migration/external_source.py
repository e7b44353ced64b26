"""The migration source for an external backend, and cleanup of the namespaces that are left behind.

The worker first raises the backend's fence to the version at which the migration began. From then on, only
nodes that know of the migration can write, and they store a dirty marker with each key that they change. The
freeze raises the fence again. No node is waited for: the backend rejects late writes from a paused node.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import TypeVar

import msgspec

from comity.keyspaces.catalogue import Catalogue
from comity.node.control.migration.log_source import Leaving, Source
from comity.node.groups.external.replica import ExternalGroup
from comity.node.runtime.config import MILLISECOND_NS, SECOND_NS
from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import (
    ERASED,
    MARKS,
    PLACE_BYTES,
    VALUES,
    Engine,
    EngineError,
    Fenced,
    Rejected,
    Row,
    Space,
    end_of,
    place_of,
)
from comity.replica import NEVER
from comity.store.commands.migration import GIVE, decode_give_reply

Result = TypeVar("Result")

AGAIN_NS = 100 * MILLISECOND_NS
ERASE_AGAIN_NS = 60 * SECOND_NS
ERASED_AT_ONCE = 4


class EngineSource(Source):
    """A migration source that scans an external backend, with one idempotent call in flight at a time."""

    served: ExternalGroup

    def __init__(self, served: ExternalGroup, since: int, on_ready: Callable[[int], None]) -> None:
        super().__init__(served, b"", on_ready)
        self.context = served.context
        self.space = Space(served.core.space.name, since)
        self._fenced = -1
        """The highest confirmed fence: the backend rejects writes from lower epochs."""
        self._seal = 0
        self._at_once = 0
        self._places = {VALUES: VALUES}
        """The resume position of each scan in progress, over the values or the dirty markers."""
        self._looked = -1
        """The fence epoch at which the last scan of the dirty markers began."""
        self._keys: dict[bytes, None] = {}
        self._marks: list[Row] = []
        self._read: Leaving = []
        self._learned = self._free_ns = 0

    def next(self, most: int) -> Leaving:
        """Return the keys read since the last call, and start the next backend call if none is in flight."""
        found, self._read = self._read, []
        self.brought += len(found)
        if self.context.now_ns >= self._free_ns:
            self._go_on(most)
        return found

    def _go_on(self, most: int) -> None:
        space, marks = self.space, self._marks
        if self._fenced < space.epoch:
            self._call(partial(open_space, space), partial(self._raised, space.epoch))
        elif self._keys:
            places = list(map(place_of, islice(self._keys, self._at_once)))
            self._call(lambda engine: engine.read(space, places), self._hand_out)
        elif marks:
            self._call(lambda engine: engine.write(space, marks), self._unmarked)
        elif self._places:
            area, start = next(iter(self._places.items()))
            most = self._at_once if area == MARKS else most
            self._call(
                lambda engine: engine.scan(space, start, end_of(area), most), partial(self._page, area)
            )

    def _call(self, call: Callable[[Engine], Result], then: Callable[[Result], None]) -> None:
        def done(result: Result) -> None:
            self._free_ns, self.served.core.last_error = 0, ""
            then(result)
            self.on_ready(0)

        def failed(error: EngineError) -> None:
            self._free_ns = self.context.now_ns + AGAIN_NS
            self.served.core.last_error = str(error)
            if isinstance(error, Rejected):
                self.impossible = f"external backend: {error}"
            elif isinstance(error, Fenced):
                self.trouble = f"external backend: {error}"

        self._free_ns = NEVER
        self.served.call(call, done, failed)

    def _raised(self, epoch: int, at_once: int) -> None:
        self._fenced, self._at_once = epoch, at_once

    def _unmarked(self, _: object) -> None:
        self._marks = []

    def _page(self, area: bytes, rows: list[Row]) -> None:
        if not rows:
            del self._places[area]
            self.sealed = area == MARKS and self._looked == self._seal
            return
        self._places[area] = rows[-1].place + b"\0"
        if area == VALUES:
            self._hand_out(rows)
            return
        self.again([row.place[PLACE_BYTES:] for row in rows])
        self._learned += len(rows)
        if not self._seal:  # Deletes are conditional on the version, so a marker that was rewritten survives.
            self._marks = [row._replace(value=None) for row in rows]

    def _hand_out(self, rows: list[Row]) -> None:
        semantics = self.served.semantics
        for row in rows:
            key = row.place[PLACE_BYTES:]
            self._keys.pop(key, None)
            try:
                reply = semantics.read([[GIVE, key]], key, row.value)
                self._read.append((key, decode_give_reply(reply)))
            except (ValueError, msgspec.MsgspecError):
                self.impossible = (
                    f"the row of {key[:64]!r} was not written by comity: overwrite that key with SET"
                )

    def again(self, keys: list[bytes]) -> None:
        """Queue these keys to be read and copied again."""
        self._keys.update(dict.fromkeys(keys))

    def rewind(self) -> None:
        """Restart the scan of all values."""
        self._places[VALUES] = VALUES

    @property
    def rests(self) -> bool:
        """Whether the fence is confirmed, all scans have finished, and every key has been handed out."""
        left = self._places or self._keys or self._marks or self._read
        return not left and self._fenced == self.space.epoch

    def look(self) -> int:
        """Start another scan of the dirty markers, and return the number of keys that the previous scan
        found.
        """
        if self.sealed:
            return 0
        learned = self._learned if self._looked >= 0 else NEVER
        self._places[MARKS], self._looked, self._learned = MARKS, self._fenced, 0
        return max(learned, bool(self._seal))

    def seal(self, since: int, absent: Sequence[int]) -> None:
        """Raise the fence, so that the backend rejects writes routed under an older catalogue."""
        self.space, self._seal = Space(self.space.name, since), since

    def open(self) -> None:
        """Cancel the freeze. The fence can stay, because nodes now write under a newer catalogue version."""
        super().open()
        self._seal = 0


def open_space(space: Space, engine: Engine) -> int:
    """Raise the fence of an existing namespace, and return the backend's limit on rows per call."""
    # Fail if the backend has lost the namespace: a fence would make it look empty.
    engine.read(space, [VALUES])
    engine.fence(space)
    return engine.abilities.keys_at_once


@dataclass(eq=False)
class NamespaceCleaner:
    """Erases the namespaces in external backends that no group uses any more. Runs in the controller."""

    context: NodeContext
    _due_ns: dict[str, int] = field(default_factory=dict)
    _erased: set[str] = field(default_factory=set)

    def next(self, catalogue: Catalogue) -> Catalogue | None:
        """Continue erasing, and return the catalogue without the namespaces that are now empty, or None."""
        left = catalogue.leftovers
        self._erased &= left.keys()
        self._due_ns = {name: self._due_ns.get(name, 0) for name in left}
        room = max(0, ERASED_AT_ONCE - sum(due_ns == NEVER for due_ns in self._due_ns.values()))
        for name in sorted(left, key=self._due_ns.__getitem__)[:room]:
            if self._due_ns[name] <= self.context.now_ns:
                self._due_ns[name] = NEVER
                told = partial(self._done, name), partial(self._failed, name)
                self.context.errand(left[name], partial(_erase, name), *told)
        kept = {name: url for name, url in left.items() if name not in self._erased}
        return msgspec.structs.replace(catalogue, leftovers=kept) if self._erased else None

    def _done(self, name: str, empty: bool) -> None:
        if empty:
            self._erased.add(name)
        else:
            self._due_ns[name] = self.context.now_ns

    def _failed(self, name: str, error: EngineError) -> None:
        self.context.note("erasing in an engine failed, and is tried again", space=name, reason=str(error))
        self._due_ns[name] = self.context.now_ns + ERASE_AGAIN_NS


def _erase(name: str, engine: Engine) -> bool:
    engine.fence(Space(name, ERASED))
    return engine.erase(name)
