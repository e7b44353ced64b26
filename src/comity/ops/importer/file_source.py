"""Imports keys from a Redis RDB file."""

from __future__ import annotations

import mmap
from collections.abc import Callable
from pathlib import Path
from typing import cast

from comity.formats.errors import FormatError
from comity.ops.importer.target import Target
from comity.store.rdb.files import entries


def import_file(path: Path, target: Target, advance: Callable[[int], None]) -> None:
    """Copy a file's keys and function libraries. `advance` is called with each number of bytes read."""
    if not path.stat().st_size:
        raise FormatError("the file is empty")
    with path.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as data:
        place = 0
        for entry in entries(cast("bytes", data)):
            if entry.is_library:
                target.load_library(entry.dump)
            else:
                target.put_dump(entry.database, entry.key, entry.expires_ms, entry.dump)
            advance(entry.place - place)
            place = entry.place
