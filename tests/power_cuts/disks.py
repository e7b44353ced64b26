"""A file system in an image file. A copy of the image lacks all that was only in the page cache."""

import errno
import os
import subprocess
import zlib
from pathlib import Path

from tests.support.waiting import until

IMAGE_BYTES = 320 << 20
"""XFS needs 300 MiB."""
BLOCK_BYTES = 64 << 10
ZEROS = bytes(BLOCK_BYTES)
FORMAT_OPTIONS = {"ext4": ["-b", "4096", "-N", "2048", "-J", "size=4"], "xfs": []}
MOUNT_OPTIONS = {"ext4": "loop,noatime,noauto_da_alloc,commit=600", "xfs": "loop,noatime,nouuid"}
"""ext4 must not hide a missing sync by flushing on a rename or on a timer."""


class Disk:
    """A new file system that is mounted at `path`."""

    def __init__(self, path, kind):
        self.path, self._file, self._kind = path, path.with_suffix(".img"), kind
        self._image, self._counters = {}, None
        path.mkdir()
        self._write({})
        subprocess.run([f"mkfs.{kind}", "-q", *FORMAT_OPTIONS[kind], self._file], check=True)
        self._mount()

    def _mount(self):
        options = ["-t", self._kind, "-o", MOUNT_OPTIONS[self._kind]]
        subprocess.run(["mount", *options, self._file, self.path], check=True)
        self._counters = None

    def unmount(self):
        subprocess.run(["umount", self.path], check=True)
        self._file.unlink()

    def sync(self):
        subprocess.run(["sync", "--file-system", self.path], check=True)

    def image(self):
        """Return the blocks that have reached the device, by offset. Images share their equal blocks."""
        until("the device comes to rest", self._copy, pause_s=0.001)
        return self._image

    def _copy(self):
        """Bring the copy up to date. Return False if the kernel has written meanwhile."""
        before = self._write_counters()
        if before != self._counters:
            old = self._image
            self._image = {at: old[at] if old.get(at) == block else block for at, block in self._blocks()}
        self._counters = before
        return before == self._write_counters() and before[-1] == "0"

    def _write_counters(self):
        """Return the sectors written, and the requests in flight."""
        device = self.path.stat().st_dev
        return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6:9:2]

    def _blocks(self):
        with self._file.open("rb", buffering=0) as file:
            at = 0
            while True:
                try:
                    at = file.seek(at, os.SEEK_DATA) // BLOCK_BYTES * BLOCK_BYTES
                except OSError as error:
                    if error.errno == errno.ENXIO:
                        return
                    raise
                if (block := os.pread(file.fileno(), BLOCK_BYTES, at)) != ZEROS:
                    yield at, block
                at += BLOCK_BYTES

    def _write(self, image):
        with self._file.open("wb") as file:
            file.truncate(IMAGE_BYTES)
            for at, block in image.items():
                os.pwrite(file.fileno(), block, at)

    def reboot(self, image):
        """Continue from an image, as after a power cut."""
        self.unmount()
        self._write(image)
        self._mount()

    def contents(self, is_ignored):
        """Return the name of each directory, and the name and checksum of each file."""
        paths = (path for path in self.path.rglob("*") if not is_ignored(path))
        return frozenset((path, path.is_file() and zlib.crc32(path.read_bytes())) for path in paths)
