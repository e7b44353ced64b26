"""Reads files from the disk instead of the page cache, which would hide damage."""

import errno
import os
from pathlib import Path

from comity.store.engines.table_files import DamagedFileError
from comity.system.calls import drop_cached_pages

_DAMAGE_ERRORS = frozenset({errno.ENOENT, errno.EIO, errno.EBADMSG})


def read_uncached(path: Path, offset: int, size: int) -> bytes:
    """Read from the disk itself. Raise `DamagedFileError` if the file is at fault, or else `OSError`."""
    try:
        with path.open("rb", buffering=0) as file:
            drop_cached_pages(file.fileno(), offset, size)
            return os.pread(file.fileno(), size, offset)
    except OSError as error:
        if error.errno in _DAMAGE_ERRORS:
            raise DamagedFileError(f"the file cannot be read: {error.strerror}") from error
        raise
