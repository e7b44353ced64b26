"""Restores the small files that a node needs for its next start, from the copies in its memory."""

from contextlib import suppress
from pathlib import Path

from comity.server.disk.uncached_reads import read_uncached
from comity.store.engines.table_files import DamagedFileError
from comity.system.files import replace_file

MAX_BYTES = 1 << 20


class UnchangingFile:
    """A `StartFile` that must stay as it is now."""

    def __init__(self, path: str) -> None:
        self.path, self._intact = path, Path(path).read_bytes()

    def restore_if_damaged(self) -> bool:
        """See `StartFile`."""
        if is_damaged := read_from_disk(self.path) != self._intact:
            replace_file(self.path, self._intact, 0o644)
        return is_damaged


def read_from_disk(path: str) -> bytes:
    """Return a small file without using the page cache, or nothing if it is lost. Raises `OSError`."""
    with suppress(DamagedFileError):
        return read_uncached(Path(path), 0, MAX_BYTES)
    return b""
