"""The collections that have used up half of their backend's limit, for a warning in the status.

A replica learns of one when a command uses it, so it cannot grow unnoticed. Other nodes may shrink or delete
it, so the replica then reads its row again from time to time.
"""

from collections.abc import Callable
from functools import partial

from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import PLACE_BYTES, Abilities, Engine, Row, Space, place_of
from comity.protocols.engine.core import EngineCore
from comity.replica import NEVER
from comity.units import MIB, SECOND_NS

WARNING_SHARE = 0.5
MAX_KEYS = 5
"""Only this many of the largest collections are named."""
RECHECK_INTERVAL_NS = 10 * SECOND_NS
SHOWN_KEY_BYTES = 200


def _limit_bytes(abilities: Abilities) -> int:
    return abilities.collection_bytes or abilities.value_bytes


def _read(space: Space, key: bytes, engine: Engine) -> Row:
    return engine.read(space, [place_of(key)])[0]


class LargeCollections:
    """One replica's large collections. `measure` returns the size of the collection in a row, or 0."""

    def __init__(
        self, context: NodeContext, core: EngineCore, measure: Callable[[Row, Abilities], int]
    ) -> None:
        self.context, self.core, self._measure = context, core, measure
        self.deadline_ns = NEVER
        self._size_bytes: dict[bytes, int] = {}

    def on_size(self, key: bytes, size_bytes: int) -> None:
        """Note the size that a collection has been seen with."""
        abilities, sizes = self.core.abilities, self._size_bytes
        if abilities is None or size_bytes < WARNING_SHARE * _limit_bytes(abilities):
            sizes.pop(key, None)
            return
        sizes[key] = size_bytes
        if len(sizes) > MAX_KEYS:
            del sizes[min(sizes, key=sizes.__getitem__)]
        self.deadline_ns = min(self.deadline_ns, self.context.now_ns + RECHECK_INTERVAL_NS)

    def tick(self) -> None:
        """Read the collections' rows again if that is due. After a failure, they keep their sizes."""
        if self.context.now_ns < self.deadline_ns:
            return
        self.deadline_ns = self.context.now_ns + RECHECK_INTERVAL_NS if self._size_bytes else NEVER
        for key in self._size_bytes:
            self.core.ask(partial(_read, self.core.space, key), self._on_row, lambda _: None)

    def _on_row(self, row: Row) -> None:
        if self.core.abilities is not None:
            size_bytes = 0 if self.core.expired(row) else self._measure(row, self.core.abilities)
            self.on_size(row.place[PLACE_BYTES:], size_bytes)

    def describe(self) -> list[str]:
        """Return the `GroupStatus.large_collections`. Keys are quoted as `visible_diagnostics` expects."""
        if not self._size_bytes or self.core.abilities is None:
            return []
        limit = _limit_bytes(self.core.abilities)
        return [
            f"{key[:SHOWN_KEY_BYTES]!r} has {100 * size // limit}% of the {limit / MIB:g} MiB that a "
            "collection may have"
            for key, size in sorted(self._size_bytes.items())
        ]
