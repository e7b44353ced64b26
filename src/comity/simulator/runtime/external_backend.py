"""An in-memory external backend, and a link to it that injects every fault that the backend
contract allows.
"""

from collections.abc import Callable, Sequence
from typing import Any

from comity.node.groups.external.layout import ALL_VALUES, WATCH_TOKEN_BYTES, WATCHES
from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.committed import Committed
from comity.protocols.engine.contract import (
    ABSENT,
    ANY,
    ERASED,
    PLACE_BYTES,
    Abilities,
    Commit,
    Engine,
    EngineError,
    Findings,
    Range,
    Row,
    Space,
    Unavailable,
    end_of,
)
from comity.replica import SeededRng
from comity.simulator.runtime.event_loop import EventLoop
from comity.store.leaderless.registers import client_data, has_rows
from comity.store.state.probe_keys import SUFFIX
from comity.units import MILLISECOND_NS

FAULT_MODES = ("refused", "lost", "unanswered", "late", "slow", "down", "restart")
"""How a call can fail: it is refused, never arrives, executes but loses its response, executes long after it
timed out, is slow in one direction, or finds the backend down for a while. A restart breaks all calls in
flight, before or after they have executed, and then the backend is down.
"""
POSTGRESQL, ETCD, BASIC = "postgresql", "etcd", "basic"
"""The kinds of backend: one that divides collections into rows, one with whole values and small transactions,
and one whose driver has no transactions.
"""
URL = "simulated://engine"


class SimulatedEngine:
    """A minimal implementation of the backend contract, with tiny limits so that batching and paging are
    exercised.
    """

    abilities = Abilities(
        True,
        True,
        6,
        watch=False,
        expiry=False,
        key_bytes=200,
        value_bytes=1 << 16,
        transaction_rows=400,
        transaction_bytes=1 << 20,
        collection_bytes=1 << 22,
    )
    has_guard = True
    answer_rows = 2
    """The most rows that one read or scan returns."""

    def __init__(self) -> None:
        self.fences: dict[str, int] = {}
        """Storage namespace -> its fencing epoch."""
        self.rows: dict[str, dict[bytes, Row]] = {}
        self.version = 0
        """The number of write calls so far, which is the version given to the rows of the latest."""

    def inspect(self) -> Findings:
        """Report an empty configuration."""
        return Findings("a simulated engine", {}, False, "nothing", [])

    def fence(self, space: Space) -> None:
        """Raise the fencing epoch of a storage namespace to `space.epoch`. It never decreases."""
        self.fences[space.name] = max(space.epoch, self.fences.get(space.name, 0))

    def list_spaces(self) -> dict[str, int]:
        """Return the fences of the storage namespaces that are not erased."""
        return {name: fence for name, fence in self.fences.items() if fence != ERASED}

    def retire(self, space: Space) -> bool:
        """Set the final fence, unless the storage namespace has a later owner."""
        if self.fences.get(space.name, 0) <= space.epoch:
            self.fences[space.name] = ERASED
        return self.fences[space.name] == ERASED

    def guard_fences(self) -> None:
        """Do nothing, because no other release uses a simulated backend."""

    def _rows(self, space: Space) -> dict[bytes, Row]:
        """Check the fencing epoch of `space`, and return its rows."""
        space.check(self.fences.get(space.name))
        return self.rows.setdefault(space.name, {})

    def read(self, space: Space, places: Sequence[bytes]) -> list[Row]:
        """Return the rows for the first `answer_rows` of the requested keys."""
        held = self._rows(space)
        return [held.get(place) or Row(place, None, ABSENT) for place in places[: self.answer_rows]]

    def scan(self, space: Space, start: bytes, end: bytes, most: int) -> list[Row]:
        """Return the first rows in [start, end), limited by both `most` and `answer_rows`."""
        found = sorted(row for row in self._rows(space).values() if start <= row.place < end)
        return found[: min(most, self.answer_rows)]

    def read_headers(self, space: Space, places: Sequence[bytes], size: int) -> list[Row]:
        """Like `read`, but cut each value to `size` bytes. A driver need not have this method."""
        return _cut(SimulatedEngine.read(self, space, places), size)

    def scan_headers(
        self, space: Space, keys: Range, most: int, size: int, whole: Sequence[bytes]
    ) -> list[Row]:
        """Like `scan`, but cut each value to `size` bytes unless its first byte is one of `whole`."""
        return _cut(self.scan(space, *keys, most), size, whole)

    def write(self, space: Space, rows: Sequence[Row]) -> list[bool]:
        """Write each row whose expected version matches, and return which were written."""
        assert len({row.place for row in rows}) == len(rows) <= self.abilities.keys_at_once
        held = self._rows(space)
        self.version += 1
        written = [
            row.version in (ANY, held[row.place].version if row.place in held else ABSENT) for row in rows
        ]
        for row, done in zip(rows, written, strict=True):
            if done and row.value is None:
                del held[row.place]
            elif done:
                held[row.place] = Row(row.place, row.value, self.version)
        return written

    def snapshot(self, space: Space, places: Sequence[bytes], ranges: Sequence[Range]) -> list[Row]:
        """Return the existing rows with the given keys or in the given ranges."""
        assert len(places) + len(ranges) <= self.abilities.transaction_rows
        held = self._rows(space)
        return [held[place] for place in (*places, *_places_in(held, ranges)) if place in held]

    def commit(self, space: Space, commit: Commit) -> list[bytes]:
        """Apply all writes if all conditions hold. Otherwise return those that do not."""
        limit = self.abilities.transaction_rows
        assert len(commit.versions) + len(commit.complete) <= limit
        assert len({row.place for row in commit.rows}) == len(commit.rows) <= limit - len(commit.cleared)
        held = self._rows(space)
        stale = [
            place
            for place, version in commit.versions.items()
            if version != (held[place].version if place in held else ABSENT)
        ]
        stale += [each.start for each in commit.complete if {*_places_in(held, [each])} - {*commit.versions}]
        if stale:
            return stale
        self.version += 1
        for place in _places_in(held, commit.cleared):
            del held[place]
        for row in commit.rows:
            if row.value is None:
                held.pop(row.place, None)
            else:
                held[row.place] = Row(row.place, row.value, self.version)
        return Committed(self.version) if self.abilities.collection_bytes else []  # As the real drivers do.

    def delete_values(self, space: Space, start: bytes, most: int, guard: Row) -> tuple[bytes, bool] | None:
        """Delete a page of values for a flush. A driver need not have this method."""
        held = self._rows(space)
        if guard.version != (held[guard.place].version if guard.place in held else ABSENT):
            return None
        places = sorted(_places_in(held, [Range(start, ALL_VALUES.end)]))
        later = [each[:PLACE_BYTES] for each in places[min(most, self.answer_rows) :]]
        end = next((each for each in later if each > start), ALL_VALUES.end)
        page = [each for each in places if each < end]
        watched = {b"", *(each[:PLACE_BYTES] for each in page)} if page else set()
        for place in _places_in(held, [Range(WATCHES, end_of(WATCHES))]):
            if client_data(held[place].value or b"")[WATCH_TOKEN_BYTES:] in watched:
                del held[place]
        left = [each for each in page if has_rows(held[each].value) or each.endswith(SUFFIX)]
        for place in set(page).difference(left):
            del held[place]
        return end, bool(left)

    def changes(self, space: Space) -> list[bytes] | None:
        """Return None, because this backend does not support watches."""
        return None

    def erase(self, name: str) -> bool:
        """Delete all rows of a storage namespace in one step."""
        self.rows.pop(name, None)
        return True

    def close(self) -> None:
        """Do nothing, as there is no connection to close."""


def _cut(rows: list[Row], size: int, whole: Sequence[bytes] = ()) -> list[Row]:
    return [
        row._replace(value=row.value[:size]) if row.value and row.value[:1] not in whole else row
        for row in rows
    ]


def _places_in(rows: dict[bytes, Row], ranges: Sequence[Range]) -> list[bytes]:
    return [place for start, end in ranges for place in rows if start <= place < end]


def execute_call(engine: Engine, call: EngineCall) -> tuple[Callable[[Any], None], Any]:
    """Run a call on the backend, and return the callback to invoke and its argument."""
    try:
        return call.done, call.call(engine)
    except EngineError as error:
        return call.failed, error


_WHOLE_VALUES = SimulatedEngine.abilities._replace(value_bytes=1 << 20, collection_bytes=0)
"""A row must have room for the largest generated value, which is a Bloom filter of about 140 KB."""
ABILITIES = {
    POSTGRESQL: SimulatedEngine.abilities,
    ETCD: _WHOLE_VALUES._replace(transaction_rows=10, transaction_bytes=2 << 20),
    BASIC: _WHOLE_VALUES._replace(transaction_rows=0, transaction_bytes=0),
}


class BackendLink:
    """The link from all nodes to the backend."""

    def __init__(self, world: EventLoop, seed: int, kind: str = "") -> None:
        """With one of the kinds in `ABILITIES`, calls fail only after `disturb`. Otherwise the seed chooses
        the fault modes and their probability.
        """
        self.world, self.engine = world, SimulatedEngine()
        self.engine.abilities = ABILITIES[kind or POSTGRESQL]
        stream = self.stream = SeededRng(seed, "engine")
        self.fault_modes = [way for way in FAULT_MODES if stream.chance(0.6)] or ["slow"]
        self.fault_probability = 0.0 if kind else stream.pick((0.003, 0.02, 0.06))
        self._down_until_ns = self._restarts = 0
        self.late_until_ns = 0
        """The time by which all delayed calls have reached the backend."""

    @property
    def is_quiet(self) -> bool:
        """Whether the backend is up, no call is delayed, and none will fail."""
        return not self.fault_probability and self.world.now_ns > max(self.late_until_ns, self._down_until_ns)

    def disturb(self, modes: list[str], probability: float) -> Callable[[], None]:
        """Let calls fail in these ways, and return the function that ends it."""
        self.fault_modes, self.fault_probability = modes, probability
        return lambda: setattr(self, "fault_probability", 0.0)

    def _restart(self, duration_ns: int) -> None:
        self._restarts += 1
        self._down_until_ns = max(self._down_until_ns, self.world.now_ns + duration_ns)

    def send(self, call: EngineCall, deliver: Callable[..., None], *, faulty: bool, mode: str = "") -> None:
        """Send a call to the backend, and pass its callback and result to `deliver`. Inject faults if
        `faulty`, or else the one of `FAULT_MODES` that `mode` names.
        """
        stream, world, restarts = self.stream, self.world, self._restarts
        mode = stream.pick(self.fault_modes) if faulty and stream.chance(self.fault_probability) else mode
        request_ns, response_ns = (stream.between(100_000, 3 * MILLISECOND_NS) for _ in range(2))
        long_ns = stream.pick((20, 100, 400, 1500)) * MILLISECOND_NS
        if mode == "down":
            self._down_until_ns = world.now_ns + long_ns // 4
        if mode == "refused" or world.now_ns < self._down_until_ns:
            world.after(response_ns, deliver, call.failed, Unavailable("connection refused"))
            return
        if mode == "late" or (mode == "slow" and stream.chance(0.5)):
            request_ns += long_ns
            self.late_until_ns = max(self.late_until_ns, world.now_ns + request_ns)
        elif mode == "slow":
            response_ns += long_ns
        elif mode == "restart":
            world.after(stream.below(request_ns + response_ns), self._restart, long_ns // 4)
        answered, broken = mode in ("", "slow", "restart"), (call.failed, EngineError("the connection broke"))

        def arrive() -> None:
            result = execute_call(self.engine, call) if self._restarts == restarts else broken
            if answered:
                world.after(response_ns, lambda: deliver(*(result if self._restarts == restarts else broken)))

        if mode != "lost":
            world.after(request_ns, arrive)
        if not answered:
            world.after(10 * MILLISECOND_NS, deliver, *broken)
