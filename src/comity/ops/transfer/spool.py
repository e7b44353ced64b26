"""An encrypted queue of bytes on disk. One thread may fill it while another reads it."""

import os
import threading
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from tempfile import TemporaryFile
from typing import IO

from msgspec.msgpack import decode, encode

from comity.security.ciphers import KEY_BYTES, NONCE_PREFIX_BYTES, Cipher

FILE_BYTES = 128 << 20
"""The size at which a new file starts. A file's space is freed when all of it has been read."""
LENGTH_BYTES = 4


def temporary_cipher() -> Cipher:
    """Return a cipher with new keys, for files that only this process will read."""
    return Cipher({1: os.urandom(KEY_BYTES)}, os.urandom(2 * KEY_BYTES), bytes(NONCE_PREFIX_BYTES))


class SpoolError(Exception):
    """A temporary file cannot be written. This is no `OSError`, so that it is not taken for a lost link."""


@dataclass
class _Part:
    file: IO[bytes]
    written_bytes: int = 0
    read_bytes: int = 0


class Spool:
    """Chunks of bytes, first in and first out, encrypted in temporary files that have no name."""

    def __init__(self) -> None:
        self._cipher = temporary_cipher()
        self._lock = threading.Lock()
        self._parts: deque[_Part] = deque()
        self._is_closed = False

    def put(self, chunk: bytes) -> None:
        """Append a chunk, unless it is empty or the spool is closed. Raises `SpoolError`."""
        record = self._cipher.encrypt(chunk)
        with self._lock:
            if self._is_closed or not chunk:
                return
            try:
                if not self._parts or self._parts[-1].written_bytes >= FILE_BYTES:
                    self._parts.append(_Part(TemporaryFile(prefix="comity-follow-")))  # noqa: SIM115
                part = self._parts[-1]
                written_bytes = part.file.write(len(record).to_bytes(LENGTH_BYTES, "big") + record)
                part.file.flush()
            except OSError as error:
                raise SpoolError(f"cannot write a temporary file (see TMPDIR): {error}") from error
            part.written_bytes += written_bytes

    def take(self) -> bytes:
        """Remove and return the oldest chunk, or return b"" if there is none."""
        with self._lock:
            parts = self._parts
            if len(parts) > 1 and parts[0].read_bytes == parts[0].written_bytes:
                parts.popleft().file.close()
            if not parts or parts[0].read_bytes == parts[0].written_bytes:
                return b""
            part = parts[0]
            size = int.from_bytes(os.pread(part.file.fileno(), LENGTH_BYTES, part.read_bytes), "big")
            record = os.pread(part.file.fileno(), size, part.read_bytes + LENGTH_BYTES)
            part.read_bytes += LENGTH_BYTES + size
        return self._cipher.decrypt(record)

    def close(self) -> None:
        """Delete the files."""
        with self._lock:
            self._is_closed = True
            while self._parts:
                with suppress(OSError):  # Closing repeats a write that has failed.
                    self._parts.pop().file.close()


class Rewindable:
    """Commands that can be read only once, kept so that each call yields them from the start."""

    def __init__(self, commands: Iterable[Sequence[bytes]]) -> None:
        self._rest = iter(commands)
        self._spools: list[Spool] = []

    def __call__(self) -> Iterator[Sequence[bytes]]:
        """Yield all commands. The result of an earlier call must not be used again."""
        if self._spools:
            self._rest = chain(map(decode, iter(self._spools[-1].take, b"")), self._rest)
        self._spools.append(spool := Spool())
        for command in self._rest:
            try:
                spool.put(encode(command))
            except SpoolError as error:
                raise OSError(str(error)) from error
            yield command

    def close(self) -> None:
        """Delete the files."""
        for spool in self._spools:
            spool.close()
