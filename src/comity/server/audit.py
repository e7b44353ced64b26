"""The audit log's files: durable appends, rotation, and removal of the oldest files."""

import base64
import os
from collections.abc import Iterator, Sequence

from comity.security.chain import INITIAL_DIGEST, ChainedLine, Line, append_to_chain, read
from comity.security.ciphers import Cipher
from comity.system.calls import file_calls
from comity.system.files import make_directory, sync_directory

MAX_FILE_BYTES = 16 << 20
TAIL_READ_BYTES = 1 << 16
DEFAULT_MAX_BYTES = 1 << 30
"""The default limit on the total size of the files. It is enforced whenever a file is opened."""
SUFFIX = ".log"


class AuditLog:
    """Writes a node's audit log, encrypted if there is a `cipher`.

    All methods block, so call them off the event loop.
    """

    def __init__(
        self, directory: str, max_bytes: int = DEFAULT_MAX_BYTES, cipher: Cipher | None = None
    ) -> None:
        self.directory = directory
        self.cipher = cipher
        self.max_bytes = max_bytes
        self.head = (0, INITIAL_DIGEST)
        """The sequence number and digest of the last line."""
        self._fd = -1
        self._size = 0

    def append(self, lines: Sequence[Line]) -> tuple[int, str]:
        """Append lines durably, and return the sequence number and digest of the last one. On `OSError`, none
        of them was written.
        """
        if self._fd < 0:
            self._open()
        written, head = append_to_chain(self.head, lines)
        if self.cipher is not None:
            written = [base64.b64encode(self.cipher.encrypt(line)) for line in written]
        data = b"\n".join([*written, b""])
        begins = self._size
        try:
            while data:
                data = data[os.write(self._fd, data) :]
            file_calls.fdatasync(self._fd)
        except OSError:
            os.ftruncate(self._fd, begins)
            raise
        self._size = os.lseek(self._fd, 0, os.SEEK_END)
        self.head = head
        if self._size > MAX_FILE_BYTES:
            os.close(self._fd)
            self._fd = -1
        return head

    def _open(self) -> None:
        """Reopen the last file, or start a new one if it is full."""
        make_directory(self.directory, 0o750)
        names = files_in(self.directory)
        for name in reversed(names if not self.head[0] else []):
            last = None
            for line in lines_in(os.path.join(self.directory, name), self.cipher):
                last = line
            if last is not None:  # A file may have been created and never written.
                self.head = (last.number, last.digest)
                break
        full = not names or os.path.getsize(os.path.join(self.directory, names[-1])) > MAX_FILE_BYTES
        name = f"{self.head[0] + 1:020d}{SUFFIX}" if full else names[-1]
        path = os.path.join(self.directory, name)
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o640)
        self._size = self._truncate_torn_line()
        sync_directory(self.directory)
        self._remove_oldest(names)

    def _truncate_torn_line(self) -> int:
        """Remove a partial last line that a crash left behind, and return the file's size."""
        size = whole = os.fstat(self._fd).st_size
        while whole:
            start = max(0, whole - TAIL_READ_BYTES)
            place = os.pread(self._fd, whole - start, start).rfind(b"\n")
            whole = start + place + 1
            if place >= 0:
                break
        if whole < size:
            os.ftruncate(self._fd, whole)
        return whole

    def _remove_oldest(self, names: list[str]) -> None:
        sizes = [os.path.getsize(os.path.join(self.directory, name)) for name in names]
        while len(names) > 1 and sum(sizes) > self.max_bytes:
            os.unlink(os.path.join(self.directory, names.pop(0)))
            sizes.pop(0)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def files_in(directory: str) -> list[str]:
    """Return the names of an audit log's files, oldest first."""
    return sorted(name for name in os.listdir(directory) if name.endswith(SUFFIX))


def lines_in(path: str, cipher: Cipher | None = None) -> Iterator[ChainedLine]:
    """Yield the lines of a file, ignoring a partial last one. Raises `ValueError` for a malformed line."""
    with open(path, "rb") as file:
        for text in file:
            if text.endswith(b"\n"):
                yield read(text if text.startswith(b"{") else _decrypt_line(text, cipher))


def _decrypt_line(text: bytes, cipher: Cipher | None) -> bytes:
    if cipher is None:
        raise ValueError("the audit log is encrypted; pass its key with --encryption-key")
    return cipher.decrypt(base64.b64decode(text))
