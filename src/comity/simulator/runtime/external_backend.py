"""Another engine, in memory; and the way to it, on which everything goes wrong that its contract allows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.contract import (
    ABSENT,
    ANY,
    Abilities,
    Engine,
    EngineError,
    Findings,
    Row,
    Space,
    Unavailable,
)
from comity.replica import SeededRng
from comity.simulator.runtime.event_loop import EventLoop

MILLISECOND_NS = 1_000_000
WAYS = ("refused", "lost", "unanswered", "late", "slow", "down")
"""A call is turned away; never arrives; is done and its answer lost; is done long after it was given up;
takes long on either way; finds the engine gone for a while."""


class SimulatedEngine:
    """The contract, in as few words as can be. Its calls and answers are short, so that limits matter."""

    abilities = Abilities(True, True, 6, watch=False, expiry=False, key_bytes=200, value_bytes=1 << 16)
    answer_rows = 2

    def __init__(self) -> None:
        self.fences: dict[str, int] = {}
        self.rows: dict[str, dict[bytes, Row]] = {}
        self.version = 0

    def inspect(self) -> Findings:
        """It has no configuration."""
        return Findings("a simulated engine", {}, False, "nothing", [])

    def fence(self, space: Space) -> None:
        """Never lower."""
        self.fences[space.name] = max(space.epoch, self.fences.get(space.name, 0))

    def _rows(self, space: Space) -> dict[bytes, Row]:
        space.check(self.fences.get(space.name))
        return self.rows.setdefault(space.name, {})

    def read(self, space: Space, places: Sequence[bytes]) -> list[Row]:
        """The first ones."""
        held = self._rows(space)
        return [held.get(place) or Row(place, None, ABSENT) for place in places[: self.answer_rows]]

    def scan(self, space: Space, start: bytes, end: bytes, most: int) -> list[Row]:
        """The first ones."""
        found = sorted(row for row in self._rows(space).values() if start <= row.place < end)
        return found[: min(most, self.answer_rows)]

    def write(self, space: Space, rows: Sequence[Row]) -> list[bool]:
        """Each by its own version."""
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

    def changes(self, space: Space) -> list[bytes] | None:
        """It cannot tell."""
        return None

    def erase(self, name: str) -> bool:
        """All at once."""
        self.rows.pop(name, None)
        return True

    def close(self) -> None:
        """It has nothing open."""


def carry_out(engine: Engine, errand: EngineCall) -> tuple[Callable[[Any], None], Any]:
    """Who is to be told, and what."""
    try:
        return errand.done, errand.call(engine)
    except EngineError as error:
        return errand.failed, error


class Way:
    """From all nodes to the engine. Each seed has some of the `WAYS`, more or less often."""

    def __init__(self, world: EventLoop, seed: int) -> None:
        self.world, self.engine = world, SimulatedEngine()
        stream = self.stream = SeededRng(seed, "engine")
        self.ways = [way for way in WAYS if stream.chance(0.6)] or ["slow"]
        self.often = stream.pick((0.003, 0.02, 0.06))
        self._down_ns = 0

    def send(self, errand: EngineCall, tell: Callable[..., None], *, faulty: bool) -> None:
        """A call leaves a node; `tell` gives that a stimulus."""
        stream, world = self.stream, self.world
        way = stream.pick(self.ways) if faulty and stream.chance(self.often) else ""
        there_ns, back_ns = (stream.between(100_000, 3 * MILLISECOND_NS) for _ in range(2))
        long_ns = stream.pick((20, 100, 400, 1500)) * MILLISECOND_NS
        if way == "down":
            self._down_ns = world.now_ns + long_ns // 4
        if way == "refused" or world.now_ns < self._down_ns:
            world.after(back_ns, tell, errand.failed, Unavailable("connection refused"))
            return
        if way == "late" or (way == "slow" and stream.chance(0.5)):
            there_ns += long_ns
        elif way == "slow":
            back_ns += long_ns
        answered = way in ("", "slow")

        def arrive() -> None:
            told = carry_out(self.engine, errand)
            if answered:
                world.after(back_ns, tell, *told)

        if way != "lost":
            world.after(there_ns, arrive)
        if not answered:
            world.after(10 * MILLISECOND_NS, tell, errand.failed, EngineError("the connection broke"))
