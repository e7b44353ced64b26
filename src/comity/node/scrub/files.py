"""The scrub's pass over this node's files: those that a start needs, the storage engine's, and the WAL's."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Literal, NamedTuple, Protocol

import msgspec

from comity.formats import wal
from comity.formats.errors import CorruptLog
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.runtime.messages.scrub import Damage
from comity.node.scrub.pacer import Pacer, Task
from comity.observe.background_tasks import SCRUB
from comity.store.engines.table_files import DamagedFileError

SLICE_BYTES = 2 << 20
STEP_COST_BYTES = 2 << 10
"""A slice ends after `SLICE_BYTES`, of which each block or frame counts for this many beyond its own."""


class EngineFile(NamedTuple):
    """A file of the storage engine."""

    name: str
    size_bytes: int
    groups: range
    """The IDs of the groups that may have data in it."""


class StartFile(Protocol):
    """A small file that the next start needs, and whose contents the running node knows."""

    path: str

    def restore_if_damaged(self) -> bool:
        """Check the file on the disk, and return whether it was rewritten. Raises `OSError`."""


class StoredFiles:
    """A node's files, as its I/O driver lets the scrub read them. This base class has none.

    All methods but `load_progress` are called on the storage thread. Reads raise `DamagedFileError` if the
    file is at fault, and any other exception if the read may succeed later.
    """

    has_wal = False
    start_files: Sequence[StartFile] = ()

    def engine_files(self) -> list[EngineFile]:
        """Return the files that the engine uses now."""
        return []

    def verify_engine_file(self, file: EngineFile) -> Iterator[int]:
        """Verify a file's checksums without using any cache, and yield the bytes that each step has read."""
        return iter(())

    def read_segment(self, name: str, offset: int, size: int) -> bytes:
        """Return part of a WAL segment without using any cache."""
        return b""

    def load_progress(self) -> bytes:
        """Return what `save_progress` was last given, or nothing."""
        return b""

    def save_progress(self, data: bytes) -> None:
        """Try to store the scrub's progress. Losing it only repeats some work."""


class FileProgress(msgspec.Struct, array_like=True):
    """The part of `FileVerifier` that survives a restart."""

    verified_ms: int = 0
    """When the last pass ended, in Unix milliseconds, or 0."""
    cursor: tuple[str, str] | None = None
    """The kind and name of the last file that the pass in progress has read, or None between passes."""
    damage: list[Damage] = []


class _Item(NamedTuple):
    kind: Literal["engine", "wal"]
    name: str
    size_bytes: int
    groups: range
    steps: Callable[[], Iterator[int]]


class FileVerifier:
    """Reads the files one at a time. Those created after a pass has begun are left to the next."""

    def __init__(
        self,
        jobs: StorageJobs,
        pacer: Pacer,
        files: StoredFiles,
        progress: FileProgress,
        on_damage: Callable[[Damage], None],
        on_end: Callable[[bool], None],
    ) -> None:
        """`on_end` is called after a pass, with whether it has found every file intact."""
        self._jobs, self._pacer, self._files = jobs, pacer, files
        self._on_damage, self._on_end = on_damage, on_end
        self.progress = progress
        self.is_running = False
        self.verified_bytes = self.total_bytes = 0
        self._items: list[_Item] = []
        """The files that remain, the next one last."""
        self._listed: set[tuple[str, str]] = set()
        self._restored: list[str] = []
        self._start_file_error: OSError | None = None
        """Why this pass could not restore a start file. It reads the other files, but does not count."""

    def begin(self) -> None:
        """Start a pass, or continue the one that was interrupted."""
        self.is_running = True
        found: list[EngineFile] = []

        def list_files() -> Iterator[None]:
            self._restore_start_files()
            found.extend(self._files.engine_files())
            yield from ()

        self._pacer.add(Task(list_files(), partial(self._on_listed, found)))

    def _restore_start_files(self) -> None:
        self._restored, self._start_file_error = [], None
        for file in self._files.start_files:
            try:
                if file.restore_if_damaged():
                    self._restored.append(file.path)
            except OSError as error:
                self._start_file_error = OSError(f"cannot check or restore {file.path}: {error.strerror}")

    def _on_listed(self, found: list[EngineFile], error: Exception | None) -> None:
        for path in self._restored:
            self._jobs.context.log_event("file restored", path=path)
        if error is not None:
            self._interrupt(error)
            return
        files = self._files
        items = [_Item("engine", *file, partial(files.verify_engine_file, file)) for file in sorted(found)]
        for name, size, last in self._jobs.wal.durable_segments() if files.has_wal else ():
            steps = partial(wal.verify, name, last, partial(files.read_segment, name))
            items.append(_Item("wal", name, size, range(1 << 32), steps))
        self._listed = {item[:2] for item in items}
        self._items = [item for item in reversed(items) if item[:2] > (self.progress.cursor or ("", ""))]
        self.total_bytes = sum(item.size_bytes for item in items)
        self.verified_bytes = self.total_bytes - sum(item.size_bytes for item in self._items)
        self._continue()

    def _continue(self) -> None:
        if self._items:
            item = self._items.pop()
            self._pacer.add(Task(self._slices(item), partial(self._on_read, item, self.verified_bytes)))
            return
        progress = self.progress
        progress.damage = [each for each in progress.damage if (each.kind, each.name) in self._listed]
        if self._start_file_error is not None:
            progress.cursor = None
            self._interrupt(self._start_file_error)
            return
        progress.verified_ms, progress.cursor = self._jobs.context.wall_ms, None
        self.is_running = False
        self._jobs.context.events.failing_tasks.end(SCRUB)
        self._on_end(not progress.damage)

    def _slices(self, item: _Item) -> Iterator[None]:
        room = SLICE_BYTES
        try:
            for size in item.steps():
                self.verified_bytes += size
                if (room := room - size - STEP_COST_BYTES) <= 0:
                    yield
                    room = SLICE_BYTES
        except DamagedFileError:
            # A compaction may have deleted the file since it was listed.
            if item.kind == "wal" or any(file.name == item.name for file in self._files.engine_files()):
                raise

    def _on_read(self, item: _Item, verified_before: int, error: Exception | None) -> None:
        if item.kind == "wal" and all(name != item.name for name, *_ in self._jobs.wal.durable_segments()):
            error = None  # The segment is no longer needed.
        if error is not None and not isinstance(error, DamagedFileError | CorruptLog):
            self._interrupt(error)
            return
        progress = self.progress
        progress.cursor, self.verified_bytes = item[:2], verified_before + item.size_bytes
        progress.damage = [each for each in progress.damage if (each.kind, each.name) != item[:2]]
        if error is not None:
            groups = tuple(number for number in self._jobs.replicas if number in item.groups)
            progress.damage.append(Damage(item.kind, item.name, str(error), groups))
            self._on_damage(progress.damage[-1])
        self._continue()

    def _interrupt(self, error: Exception) -> None:
        self._jobs.context.log_event("scrub interrupted", error=repr(error))
        self.is_running = False
        self._on_end(False)
