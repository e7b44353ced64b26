"""The simulated side of a repair: a storage engine with damage, and the files that survive a restart."""

from collections.abc import Iterator, Sequence
from typing import Protocol

from comity.node.repair.hooks import RepairHistory
from comity.node.runtime.messages.repair import RepairOrder
from comity.simulator.runtime.disk import Disk
from comity.store.engines import Engine, layout
from comity.store.engines.memory import MemoryEngine, MemoryView
from comity.store.errors import REBUILD_ADVICE, EngineError

Span = tuple[bytes, bytes]


class DamagedEngine(MemoryEngine):
    """A memory engine in which reads can fail their checksums. It is intact until `damage` is set.

    Damage to `layout.ALL_GROUPS` stands for a deleted file: the engine works until the process ends, and then
    cannot be opened.
    """

    __slots__ = ("damage", "was_reopened")

    def __init__(self, content: dict[bytes, bytes] | None = None, damage: Span | None = None) -> None:
        super().__init__(content)
        self.damage = damage
        """The key range that cannot be read."""
        self.was_reopened = damage is not None

    @property
    def opens(self) -> bool:
        return not (self.damage == layout.ALL_GROUPS and self.was_reopened)

    @property
    def _unreadable(self) -> Span | None:
        return None if self.damage == layout.ALL_GROUPS and self.opens else self.damage

    def get(self, key: bytes) -> bytes | None:
        _check(self._unreadable, key, key + b"\0")
        return super().get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        _check(self._unreadable, start, end)
        return super().scan(start, end)

    def view(self) -> MemoryView:
        return _DamagedView(dict(super().scan(*layout.ALL_GROUPS)), self._unreadable)

    def crashed(self) -> DamagedEngine:
        return DamagedEngine(dict(super().crashed().scan(*layout.ALL_GROUPS)), self.damage)


class _DamagedView(MemoryView):
    __slots__ = ("_damage",)

    def __init__(self, data: dict[bytes, bytes], damage: Span | None) -> None:
        super().__init__(data)
        self._damage = damage

    def get(self, key: bytes) -> bytes | None:
        _check(self._damage, key, key + b"\0")
        return super().get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        _check(self._damage, start, end)
        return super().scan(start, end)


def _check(damage: Span | None, start: bytes, end: bytes) -> None:
    if damage is not None and start < damage[1] and damage[0] < end:
        raise EngineError("checksum mismatch", "memory", REBUILD_ADVICE, corrupt=True)


class Machine(Protocol):
    """What `SimulatedRepair` needs of a `Process`."""

    engine: MemoryEngine
    disk: Disk

    def restart_soon(self) -> None:
        """Stop the node gracefully after this event, and start it again."""


class SimulatedRepair:
    """Implements `RepairHooks` for one machine. A crash loses only the new engine."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.order: RepairOrder | None = None
        self.history = RepairHistory()
        self._target: DamagedEngine | None = None

    @property
    def is_due(self) -> bool:
        """Whether the machine has damage, found or not, that is yet to be repaired."""
        engine = self._machine.engine
        return self.order is not None or (isinstance(engine, DamagedEngine) and engine.damage is not None)

    @property
    def source(self) -> Engine | None:
        engine = self._machine.engine
        return None if isinstance(engine, DamagedEngine) and not engine.opens else engine

    def record(self, order: RepairOrder) -> None:
        self.order = order if self.order is None else self.order.merged(order)

    def restart(self) -> None:
        self._machine.restart_soon()

    def space_shortage(self) -> str:
        return "the disk is full" if self._machine.disk.full else ""

    def begin(self, replaces_engine: bool) -> Engine:
        self._target = DamagedEngine() if replaces_engine else None
        return self._target or self._machine.engine

    def abandon(self) -> None:
        self._target = None

    def finish(self) -> None:
        if self._target is not None:
            self._machine.engine, self._target = self._target, None
        self.order, self.history = None, RepairHistory(completed=self.history.completed + 1)
