"""The backend that the processes share, and the link of each to it."""

from collections.abc import Callable, Sequence
from itertools import compress

import msgspec

from comity.keyspaces.backends.datasets import MESSAGES_PREFIX
from comity.keyspaces.backends.shared import space_name
from comity.node.groups.processes.rows import PARTS, Part
from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.contract import (
    Commit,
    Engine,
    EngineError,
    Full,
    QuotaUse,
    Row,
    Space,
    Unavailable,
    end_of,
)
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.external_backend import ABILITIES, ETCD, BackendLink, SimulatedEngine
from comity.simulator.sim_profiles import NAME
from comity.units import MILLISECOND_NS

LOGS_SPACE = MESSAGES_PREFIX + space_name(NAME, 0)


class SharedBackend(SimulatedEngine):
    """A backend with a quota. The one like etcd also has a watch for each process."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.abilities = ABILITIES[kind]._replace(watch=kind == ETCD)
        self.used_percent = 0
        self.is_inside_batch = False
        """Whether the part that was stored last leaves its batch unfinished."""
        self.watch: dict[str, int] = {}
        """How many changes of each namespace the calling process has been told."""
        self._changed: dict[str, list[bytes]] = {}

    def quota_use(self) -> QuotaUse:
        """Report `used_percent`."""
        return QuotaUse(self.used_percent, 100)

    def write(self, space: Space, rows: Sequence[Row]) -> list[bool]:
        self._check_room(rows)
        written = super().write(space, rows)
        self._record(space, list(compress(rows, written)))
        return written

    def commit(self, space: Space, commit: Commit) -> list[bytes]:
        self._check_room(commit.rows)
        cleared = self.snapshot(space, (), commit.cleared)
        if not (stale := super().commit(space, commit)):
            self._record(space, [*(row._replace(value=None) for row in cleared), *commit.rows])
        return stale

    def changes(self, space: Space) -> list[bytes] | None:
        """Return the row keys that were written since this process last asked, or None at first."""
        changed, told = self._changed.get(space.name, []), self.watch.get(space.name)
        self.watch[space.name] = len(changed)
        return None if told is None else changed[told:]

    def copy_logs(self) -> dict[bytes, Row]:
        """Return the rows of the processes' logs."""
        return {place: row for place, row in self.rows[LOGS_SPACE].items() if place < end_of(PARTS)}

    def restore_logs(self, logs: dict[bytes, Row]) -> None:
        """Go back to a result of `copy_logs`. The keys and scripts stay, so that their checks still hold."""
        for place in self.copy_logs():
            del self.rows[LOGS_SPACE][place]
        self.rows[LOGS_SPACE].update(logs)

    def _check_room(self, rows: Sequence[Row]) -> None:
        if self.used_percent >= 100 and any(row.value is not None for row in rows):
            raise Full("the backend is out of space")

    def _record(self, space: Space, rows: Sequence[Row]) -> None:
        self._changed.setdefault(space.name, []).extend(row.place for row in rows)
        for row in rows:
            if space.name == LOGS_SPACE and row.place.startswith(PARTS) and row.value:
                self.is_inside_batch = not msgspec.msgpack.decode(row.value, type=Part).is_last


class ProcessLink(BackendLink):
    """One process's link, which can be cut."""

    def __init__(self, world: EventLoop, seed: int, backend: SharedBackend) -> None:
        super().__init__(world, seed)
        self.engine = self._backend = backend
        self.is_cut = False
        self.has_failed = False
        """Whether a call has failed since the last rest."""
        self._watch: dict[str, int] = {}

    def send(self, call: EngineCall, deliver: Callable[..., None], *, faulty: bool, mode: str = "") -> None:
        watch = self._watch

        def run(engine: Engine) -> object:
            self._backend.watch = watch
            return call.call(engine)

        def failed(error: EngineError) -> None:
            self._watch = {}  # A watch ends with its connection, so a late call takes no changes away.
            self.has_failed = True
            call.failed(error)

        if self.is_cut:
            self.world.after(MILLISECOND_NS, deliver, failed, Unavailable("connection refused"))
        else:
            super().send(call._replace(call=run, failed=failed), deliver, faulty=faulty, mode=mode)
