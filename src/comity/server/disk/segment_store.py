"""The files of kept WAL segments. No error here stops the node, because losing one costs only a snapshot."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

from comity.formats.errors import CorruptLog
from comity.formats.wal import SUFFIX, first_sequence
from comity.node.storage.kept_segments import KeptFile
from comity.units import MILLISECOND_NS


class FileSegmentStore:
    """The `SegmentStore` of a data directory. A kept file's modification time is when it left the WAL."""

    def __init__(self, wal_path: str, kept_path: str) -> None:
        self._live, self._kept = Path(wal_path), Path(kept_path)

    def list_kept(self) -> list[KeptFile]:
        """Return the kept segments, and ignore other files."""
        files = []
        with suppress(OSError):
            for path in self._kept.glob(f"*{SUFFIX}"):
                with suppress(OSError, CorruptLog):
                    sequence, stat = first_sequence(path.name), path.stat()
                    files.append(KeptFile(sequence, stat.st_size, stat.st_mtime_ns // MILLISECOND_NS))
        return files

    def keep(self, name: str, now_ms: int) -> int:
        """See `SegmentStore.keep`."""
        path = self._live / name
        try:
            self._kept.mkdir(0o750, exist_ok=True)
            size_bytes = path.stat().st_size
            shutil.move(path, self._kept / name)  # This copies only if the WAL has a disk of its own.
        except OSError:
            self.delete(name)
            return 0
        with suppress(OSError):
            os.utime(self._kept / name, ns=(now_ms * MILLISECOND_NS,) * 2)
        return size_bytes

    def delete(self, name: str) -> None:
        """See `SegmentStore.delete`."""
        with suppress(OSError):
            (self._kept / name).unlink()

    def read(self, name: str, offset: int, size: int) -> bytes:
        """See `SegmentStore.read`."""
        for folder in self._live, self._kept:  # In the direction in which the file may be moving.
            with suppress(OSError), (folder / name).open("rb", buffering=0) as file:
                return os.pread(file.fileno(), size, offset)
        return b""
