"""Keys that leave another engine, and the spaces that they leave behind.

The driver first raises the fence to the beginning of the move. From then on only nodes can write that know of
the move, and they put a mark beside each key that they change. The seal raises the fence once more. No node
is asked or waited for: what a paused one writes too late, the engine refuses.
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
    """One call at a time, each of which may be made again."""

    served: ExternalGroup

    def __init__(self, served: ExternalGroup, since: int, on_ready: Callable[[int], None]) -> None:
        super().__init__(served, b"", on_ready)
        self.context = served.context
        self.space = Space(served.core.space.name, since)
        self._fenced = -1
        """The epoch below which the engine takes nothing, as far as is known."""
        self._seal = 0
        self._at_once = 0
        self._places = {VALUES: VALUES}
        """Where to go on in each area that is being gone through."""
        self._looked = -1
        """Behind which fence the last way through the marks began."""
        self._keys: dict[bytes, None] = {}
        self._marks: list[Row] = []
        self._read: Leaving = []
        self._learned = self._free_ns = 0

    def next(self, most: int) -> Leaving:
        """Some keys that are left, as they are now."""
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
        if not self._seal:  # A mark that is put again has another version, and stays.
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
        """These have to be handed out once more."""
        self._keys.update(dict.fromkeys(keys))

    def rewind(self) -> None:
        """All have to."""
        self._places[VALUES] = VALUES

    @property
    def rests(self) -> bool:
        """Whether there is nothing to hand out until it looks again."""
        left = self._places or self._keys or self._marks or self._read
        return not left and self._fenced == self.space.epoch

    def look(self) -> int:
        """Go through the marks once more; how many that has brought the last time."""
        if self.sealed:
            return 0
        learned = self._learned if self._looked >= 0 else NEVER
        self._places[MARKS], self._looked, self._learned = MARKS, self._fenced, 0
        return max(learned, bool(self._seal))

    def seal(self, since: int, absent: Sequence[int]) -> None:
        """Have the engine take nothing that came by an older map."""
        self.space, self._seal = Space(self.space.name, since), since

    def open(self) -> None:
        """The fence stays: nodes go by a newer map."""
        super().open()
        self._seal = 0


def open_space(space: Space, engine: Engine) -> int:
    """Raise the fence of a space that is there; how many rows can be in one call."""
    engine.read(space, [VALUES])  # One that the engine has lost must not come to look empty.
    engine.fence(space)
    return engine.abilities.keys_at_once


@dataclass(eq=False)
class NamespaceCleaner:
    """The governor's: empties spaces that no group has any more, for as long as that takes."""

    context: NodeContext
    _due_ns: dict[str, int] = field(default_factory=dict)
    _erased: set[str] = field(default_factory=set)

    def next(self, catalogue: Catalogue) -> Catalogue | None:
        """The catalogue without those that are empty, None where there are none."""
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
