"""The file that records the sequence number of the last durable WAL frame.

Recovery uses that number to tell a torn final write from lost data. It is updated after each fdatasync and
before anything is acknowledged, so it survives the death of the process. The file is not synced, so the
number may be too low after a power failure.
"""

import mmap
import os
import sys
from threading import get_ident

from comity.system.calls import file_calls, file_system_type

MARK_FORMAT = b"%020d\n"
MARK_BYTES = len(MARK_FORMAT % 0)
OVERWRITING_FILE_SYSTEMS = frozenset({"ext4", "tmpfs"})
"""The file systems that need no free space to overwrite an allocated block. Others may copy the block, and on
a full disk a store to a mapped page would then kill the process with SIGBUS.
"""
_DIGIT_PAIRS = [int.from_bytes(b"%02d" % number, sys.byteorder) for number in range(100)]
"""The two ASCII digits of each number below 100, as one 16-bit integer."""


class WalMark:
    """Updates the mark file at `path`, mostly without a system call.

    Where that is safe, the number's last two digits are mapped into memory. They change in one aligned store,
    so a killed process never leaves a mix of two numbers. The other digits change with `pwrite`.
    """

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        self._mappable = file_system_type(self._fd) in OVERWRITING_FILE_SYSTEMS
        self._opening_thread = get_ident()
        """The only thread that stores to the mapping. A page fault holds the GIL, so on the WAL thread it
        would let a stalling disk stop the event loop.
        """
        self._last_digits = memoryview(b"")
        """The last two digits in the file, mapped as one 16-bit integer; empty without a mapping."""
        self._mapped_until = 0
        """The first sequence number whose leading digits differ from the file's; 0 without a mapping."""

    def advance(self, sequence: int) -> None:
        """Record `sequence`, which is no lower than the last. After an error, the older number stays."""
        if sequence < self._mapped_until and get_ident() == self._opening_thread:
            self._last_digits[0] = _DIGIT_PAIRS[sequence % 100]
            return
        try:
            if os.pwrite(self._fd, MARK_FORMAT % sequence, 0) == MARK_BYTES and self._mappable:
                if not self._last_digits:
                    self._map()
                self._mapped_until = sequence - sequence % 100 + 100
        except OSError:
            pass  # The older number is still true.

    def _map(self) -> None:
        # Allocate the block first: ext4 may keep a small file in its inode, and move it at the first store.
        file_calls.posix_fallocate(self._fd, 0, MARK_BYTES)
        self._last_digits = memoryview(mmap.mmap(self._fd, MARK_BYTES))[-3:-1].cast("H")

    def close(self) -> None:
        """Unmap and close the file."""
        self._mapped_until, self._mappable = 0, False
        self._last_digits.release()  # This drops the only reference to the mapping.
        os.close(self._fd)
