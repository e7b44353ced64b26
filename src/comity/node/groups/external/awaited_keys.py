"""The changes to those keys of an external backend on which clients of any node are blocked.

A replica knows its own writes at once. A slow poll finds the others, in case their writer has not reported
them: it may have died after its commit, or be cut off from the other nodes.
"""

from collections.abc import Iterable, Sequence
from functools import partial

from comity.node.clients.watched_keys import content_version
from comity.node.groups.external.headers import read_versions
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import (
    ABSENT,
    PLACE_BYTES,
    VALUES,
    Engine,
    EngineError,
    Row,
    Space,
    place_of,
)
from comity.protocols.engine.core import EngineCore
from comity.replica import NEVER
from comity.units import SECOND_NS

POLL_INTERVAL_NS = SECOND_NS


class AwaitedKeys:
    """The awaited keys of one replica. `KeySubscriptions` fills `keys`, and drains the changes."""

    def __init__(self, context: NodeContext, core: EngineCore, router: KeyRouter) -> None:
        self.context, self.core, self.router = context, core, router
        self.keys: set[bytes] = set()
        self.deadline_ns = NEVER
        self._changes: dict[bytes, bool] = {}
        self._versions: dict[bytes, int] = {}
        """The version of each key at the last poll."""
        self._is_polling = False
        self._failing_since_ns = NEVER

    def drain_changes(self) -> dict[bytes, bool]:
        """Return the keys that may have changed since the last call, and whether each may exist."""
        changes, self._changes = self._changes, {}
        return changes

    def on_local_writes(self, rows: Sequence[Row]) -> None:
        """Record rows that this node has written, or may have."""
        self._tell_listeners(rows)
        for row in rows if self.keys else ():
            if row.place.startswith(VALUES):
                self.record(row.place[PLACE_BYTES:], row.value is not None)

    def _tell_listeners(self, written: Iterable[Row]) -> None:
        for listener in self.router.backend_key_listeners:
            listener(self.core.space.name, written)

    def record(self, key: bytes, exists: bool) -> None:
        """Record that a key may have changed, and whether it may exist."""
        if key in self.keys:
            self._changes[key] = exists or self._changes.get(key, False)

    def read_soon(self) -> None:
        """Bring the next poll forward, because unknown keys have changed."""
        if self.keys and not self._is_polling:
            self.deadline_ns = self.context.now_ns

    def tick(self) -> None:
        """Read the versions of all awaited keys if that is due."""
        now_ns = self.context.now_ns
        if self._is_polling:
            return
        if not self.keys:
            self.deadline_ns = self._failing_since_ns = NEVER
        elif self.deadline_ns == NEVER:
            self.deadline_ns = now_ns + POLL_INTERVAL_NS
            self._tell_listeners(())
        elif now_ns >= self.deadline_ns:
            self._is_polling, self.deadline_ns = True, NEVER
            self._failing_since_ns = min(self._failing_since_ns, now_ns)
            read = partial(_read_versions, self.core.space, sorted(self.keys))
            self.core.ask(read, self._on_versions, self._on_failed)

    def _on_versions(self, versions: dict[bytes, int]) -> None:
        for key, version in versions.items():
            if version != self._versions.get(key):
                self.record(key, version != ABSENT)
        self._versions, self._is_polling, self._failing_since_ns = versions, False, NEVER

    def _on_failed(self, _: EngineError) -> None:
        """Leave the clients alone during a short outage. In a long one, their attempts get the error."""
        self._is_polling = False
        if self.context.now_ns - self._failing_since_ns >= self.context.request_timeout_ns:
            self._changes.update(dict.fromkeys(sorted(self.keys), True))


def _read_versions(space: Space, keys: Sequence[bytes], engine: Engine) -> dict[bytes, int]:
    abilities, versions = engine.abilities, dict[bytes, int]()
    places = [place_of(key) for key in keys if len(key) <= abilities.key_bytes]
    while (done := len(versions)) < len(places):
        rows = read_versions(engine, space, places[done : done + abilities.keys_at_once])
        versions.update({row.place[PLACE_BYTES:]: content_version(row) for row in rows})
    return versions
