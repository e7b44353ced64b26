"""Lets the scrub read the files in a data directory from the disk, and keeps its progress there."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from comity.node.scrub.files import EngineFile, StartFile, StoredFiles
from comity.server.disk.uncached_reads import read_uncached
from comity.store.engines import layout
from comity.store.engines.manifest import CURRENT_FILE, manifest_name, verify_manifest
from comity.store.engines.table_files import DamagedFileError, verify_table
from comity.system.files import replace_file

if TYPE_CHECKING:
    from comity.store.engines.rocksdb import RocksEngine

PROGRESS_FILE = "scrub"
READ_BYTES = 1 << 20
NEWEST_TABLES = 32
"""How many tables are looked up in the MANIFEST, because compactions append to it beyond its mark."""
_ALL_GROUPS = range(1 << 32)


class _ReadAhead:
    """Serves the small reads of one file from larger ones."""

    def __init__(self, path: Path) -> None:
        self._path, self._start, self._data = path, 0, b""

    def read(self, offset: int, size: int) -> bytes:
        if not self._start <= offset <= self._start + len(self._data) - size:
            self._start, self._data = offset, read_uncached(self._path, offset, max(size, READ_BYTES))
        return self._data[offset - self._start : offset - self._start + size]


class DataDirectoryFiles(StoredFiles):
    """The files of a node that stores its data in RocksDB."""

    has_wal = True

    def __init__(
        self, directory: str, wal_directory: str, engine: RocksEngine, start_files: Sequence[StartFile] = ()
    ) -> None:
        self.start_files = start_files
        self._progress, self._wal = Path(directory, PROGRESS_FILE), Path(wal_directory)
        self._engine, self._state = engine, Path(engine.path)

    def engine_files(self) -> list[EngineFile]:
        tables = [
            EngineFile(name, size, range(layout.group_of(first), layout.group_of(last) + 1))
            for name, size, first, last in self._engine.tables.table_files()
        ]
        try:
            manifest = self._state / manifest_name(read_uncached(self._state / CURRENT_FILE, 0, READ_BYTES))
            return [*tables, EngineFile(manifest.name, manifest.stat().st_size, _ALL_GROUPS)]
        except FileNotFoundError, DamagedFileError:
            return [*tables, EngineFile(CURRENT_FILE, 0, _ALL_GROUPS)]

    def verify_engine_file(self, file: EngineFile) -> Iterator[int]:
        if file.name == CURRENT_FILE:
            raise DamagedFileError("the file is damaged, or it or the MANIFEST that it names is missing")
        path = self._state / file.name
        if file.name.endswith(".sst"):
            return verify_table(_ReadAhead(path).read, file.size_bytes)
        # The file grows, so its size is taken after all that it must contain.
        mark = self._engine.manifest_mark.for_manifest(file.name)
        tables = sorted(
            (each[:2] for each in self._engine.tables.table_files()), key=lambda at: (len(at[0]), at)
        )
        try:
            size = path.stat().st_size
        except FileNotFoundError:
            raise DamagedFileError("the file is missing") from None
        return verify_manifest(_ReadAhead(path).read, size, mark, tables[-NEWEST_TABLES:])

    def read_segment(self, name: str, offset: int, size: int) -> bytes:
        return read_uncached(self._wal / name, offset, size)

    def load_progress(self) -> bytes:
        try:
            return self._progress.read_bytes()
        except OSError:
            return b""

    def save_progress(self, data: bytes) -> None:
        with contextlib.suppress(OSError):
            replace_file(self._progress, data)
