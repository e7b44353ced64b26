"""Verifies RocksDB's list of tables (the MANIFEST), and the file CURRENT, which names it.

RocksDB takes a truncated MANIFEST, zeros or a damaged record length for the torn end that a crash leaves. It
then opens an older state, and deletes the newer tables. So the engine keeps a mark beside the MANIFEST, with
the length and checksum of the part that is known to be durable. The mark is not synced. If it is old, missing
or damaged, it only proves less.
"""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import NamedTuple

from crc32c import crc32c

from comity.store.engines.table_files import DamagedFileError, Read, masked_crc
from comity.system.calls import file_calls

CURRENT_FILE, MARK_FILE = "CURRENT", "manifest.mark"
_BLOCK_BYTES = 32 << 10
_HEADER = Struct("<IHB")
"""A record's checksum, length and type. The checksum covers the type and the contents, but not the length."""
_MARK = Struct("<32sQI")
_MAX_ENTRY_BYTES = 20


class Mark(NamedTuple):
    """The beginning of a MANIFEST that is known to be durable."""

    name: str = ""
    size_bytes: int = 0
    checksum: int = 0

    def for_manifest(self, name: str) -> Mark:
        """Return what this mark proves about a MANIFEST. RocksDB starts a new one whenever it opens."""
        return self if name == self.name else Mark(name)

    def encode(self) -> bytes:
        data = _MARK.pack(self.name.encode(), self.size_bytes, self.checksum)
        return data + crc32c(data).to_bytes(4, "little")


def manifest_name(current: bytes) -> str:
    """Return the name in the contents of CURRENT. Raises `DamagedFileError`."""
    if not re.fullmatch(rb"MANIFEST-\d{1,20}\n", current):
        raise DamagedFileError(f"{CURRENT_FILE} does not name a MANIFEST")
    return current[:-1].decode()


def advance_mark(directory: Path, mark: Mark) -> Mark:
    """Extend `mark` to the end of the MANIFEST, store it and return it. After an error, the old one stays."""
    with suppress(OSError, DamagedFileError):
        known = mark.for_manifest(manifest_name((directory / CURRENT_FILE).read_bytes()))
        with (directory / known.name).open("rb") as file:
            file.seek(known.size_bytes)
            if not (added := file.read()):
                return mark
            file_calls.fdatasync(file.fileno())  # A compaction may just have appended a record.
        mark = Mark(known.name, known.size_bytes + len(added), crc32c(added, known.checksum))
        with open(os.open(directory / MARK_FILE, os.O_WRONLY | os.O_CREAT, 0o640), "wb") as stored:
            stored.write(mark.encode())
    return mark


def _stored_mark(directory: Path) -> Mark:
    with suppress(OSError, UnicodeError):
        data = (directory / MARK_FILE).read_bytes()
        name, size_bytes, checksum = _MARK.unpack_from(data.ljust(_MARK.size))
        mark = Mark(name.rstrip(b"\0").decode(), size_bytes, checksum)
        if data.startswith(mark.encode()):
            return mark
    return Mark()


def verify_before_opening(directory: Path) -> None:
    """Raise `DamagedFileError` if RocksDB could lose tables by opening a database. Raises `OSError` too."""
    if not (directory / CURRENT_FILE).exists():
        if any(directory.glob("*.sst")):
            raise DamagedFileError(f"{CURRENT_FILE} is missing")
        return
    name = manifest_name((directory / CURRENT_FILE).read_bytes())
    mark = _stored_mark(directory).for_manifest(name)
    with (directory / name).open("rb") as file:

        def read(offset: int, size: int) -> bytes:
            return os.pread(file.fileno(), size, offset)

        try:
            sum(verify_manifest(read, os.fstat(file.fileno()).st_size, mark, may_be_torn=True))
        except DamagedFileError as error:
            raise DamagedFileError(f"{name}: {error}") from None


def verify_manifest(
    read: Read, size: int, mark: Mark, tables: Iterable[tuple[str, int]] = (), *, may_be_torn: bool = False
) -> Iterator[int]:
    """Verify the first `size` bytes of a MANIFEST, and yield the size of each block.

    It must list `tables`, which are given by name and size. Its last record may be incomplete. If it
    `may_be_torn` by a power cut, RocksDB is left to judge a wrong checksum beyond the mark.
    """
    if size < mark.size_bytes:
        raise DamagedFileError(f"the file is truncated from {mark.size_bytes} to {size} bytes")
    unlisted = {_varint(int(name.removesuffix(".sst"))) + _varint(length): name for name, length in tables}
    checksum, contents = 0, b""
    for start in range(0, size, _BLOCK_BYTES):
        block = read(start, min(_BLOCK_BYTES, size - start))
        checksum = crc32c(block[: max(0, mark.size_bytes - start)], checksum)
        records = _records(block, start, mark.size_bytes if may_be_torn else None)
        contents = contents[-_MAX_ENTRY_BYTES:] + b"".join(records)
        unlisted = {entry: name for entry, name in unlisted.items() if entry not in contents}
        yield len(block)
    if checksum != mark.checksum:
        raise DamagedFileError(f"checksum mismatch in the first {mark.size_bytes} bytes")
    if unlisted:
        raise DamagedFileError(f"the record of {min(unlisted.values())} is missing")


def _records(block: bytes, start: int, torn_from: int | None) -> Iterator[bytes]:
    """Yield the contents of the records in the block at offset `start`."""
    at = 0
    while at + _HEADER.size <= len(block):
        checksum, length, _ = _HEADER.unpack_from(block, at)
        covered, end = at + _HEADER.size - 1, at + _HEADER.size + length
        if end > len(block) or masked_crc(crc32c(block[covered:end])) != checksum:
            if _has_prefix_with(checksum, block[covered:]):
                raise DamagedFileError(f"the record at offset {start + at} has a wrong length")
            if len(block) < end <= _BLOCK_BYTES or (torn_from is not None and start + end > torn_from):
                return
            raise DamagedFileError(f"checksum mismatch in the record at offset {start + at}")
        yield block[covered + 1 : end]
        at = end


def _has_prefix_with(checksum: int, data: bytes) -> bool:
    crc = 0
    return any(masked_crc(crc := crc32c(data[at : at + 1], crc)) == checksum for at in range(len(data)))


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)
