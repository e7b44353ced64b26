"""The files of a repair in a node's data directory; see `comity.node.repair`.

DIR/repair.json        the order in progress, if any, and the count of completed repairs
DIR/state.new/         the new storage engine, while it is filled
DIR/damaged-state-N/   the storage engine as it was before repair number N
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec

from comity.node.repair.hooks import RepairHistory
from comity.node.runtime.messages.repair import RepairOrder
from comity.server.errors import CorruptDataError
from comity.store.engines import Engine
from comity.system.files import (
    move,
    replace_file,
)
from comity.units import MIB

REPAIR_FILE = "repair.json"
EVIDENCE_PREFIX = "damaged-state-"
SPARE_BYTES = 16 * MIB
"""The free space that a repair needs in addition to the size of the storage engine."""


class _Stored(RepairHistory, frozen=True, kw_only=True):
    """The contents of repair.json."""

    order: RepairOrder | None = None
    is_filled: bool = False
    """Whether the new engine is complete, so that only the renaming of directories remains."""


class RepairFiles:
    """Implements `RepairHooks` on a locked data directory. Opening puts a filled engine in place.

    `open_engine` opens the storage engine in a directory. Raises `CorruptDataError` or `OSError`.
    """

    def __init__(
        self, directory: str, open_engine: Callable[[str], Engine], restart: Callable[[], None]
    ) -> None:
        self._directory = Path(directory)
        self._state, self._new_state = self._directory / "state", self._directory / "state.new"
        self._open_engine, self._restart = open_engine, restart
        self.source: Engine | None = None
        self._target: Engine | None = None
        self._stored = self._read()
        if self._stored.is_filled:
            self._switch_engines()

    def _read(self) -> _Stored:
        path = self._directory / REPAIR_FILE
        try:
            return msgspec.json.decode(path.read_bytes(), type=_Stored)
        except FileNotFoundError:
            return _Stored()
        except ValueError as error:
            raise CorruptDataError(f"{path} is damaged: {error}", "see `comity rebuild`") from error

    def _write(self, stored: _Stored) -> None:
        replace_file(self._directory / REPAIR_FILE, msgspec.json.encode(stored) + b"\n")
        self._stored = stored

    @property
    def order(self) -> RepairOrder | None:
        """The repair that must be completed before the node runs its replicas, or None."""
        return self._stored.order

    @property
    def history(self) -> RepairHistory:
        return self._completed() if self._stored.is_filled else self._stored

    @property
    def _evidence(self) -> Path:
        return self._directory / f"{EVIDENCE_PREFIX}{self._stored.completed + 1}"

    def on_engine_opened(self, engine: Engine | None) -> None:
        """Take the node's storage engine as `source`. It is None if damage has kept it from opening."""
        self.source = engine

    def record(self, order: RepairOrder) -> None:
        merged = order if self.order is None else self.order.merged(order)
        if merged != self.order:
            self._write(msgspec.structs.replace(self._stored, order=merged))

    def restart(self) -> None:
        self._restart()

    def space_shortage(self) -> str:
        try:
            needed = _size_of(self._state) - _size_of(self._new_state) + SPARE_BYTES
            free = shutil.disk_usage(self._directory).free
        except OSError as error:
            return f"the data directory cannot be read: {error.strerror}"
        return "" if free >= needed else f"the repair needs {needed >> 20} MB of free disk space"

    def begin(self, replaces_engine: bool) -> Engine:
        self.abandon()
        if replaces_engine:
            self._target = self._open_engine(str(self._new_state))
            return self._target
        assert self.source is not None
        if not self._evidence.exists():  # Otherwise an interrupted repair has made the copy.
            self.source.checkpoint(str(self._evidence))
        return self.source

    def abandon(self) -> None:
        self.close()
        if not self._stored.is_filled:
            shutil.rmtree(self._new_state, ignore_errors=True)

    def finish(self) -> None:
        if self._target is None:
            self._complete()
            return
        self.close()
        # RocksDB deletes unknown files under its path when its last iterator is freed, which can be after
        # `close`. So the directories are renamed by the next start, when nothing of this process is left.
        self._write(msgspec.structs.replace(self._stored, is_filled=True))

    def _switch_engines(self) -> None:
        """Move the old engine aside and the new one into its place. This can resume after a crash."""
        if self._new_state.exists():
            if not self._evidence.exists():
                move(self._state, self._evidence)
            shutil.rmtree(self._state, ignore_errors=True)  # A start recreates it empty.
            move(self._new_state, self._state)
        self._complete()

    def _complete(self) -> None:
        self._write(self._completed())

    def _completed(self) -> _Stored:
        stored = self._stored
        reason = stored.order.reason if stored.order is not None else ""
        return _Stored(completed=stored.completed + 1, last_reason=reason, evidence=str(self._evidence))

    def close(self) -> None:
        """Close the new engine, if it is open."""
        if self._target is not None:
            self._target.close()
            self._target = None


def _size_of(directory: Path) -> int:
    """Return the size of the files in a directory. The storage engine may delete some meanwhile."""
    total = 0
    for path in directory.glob("*"):
        try:
            total += os.stat(path).st_size
        except FileNotFoundError:
            continue
    return total
