"""The real WAL files through generated appends, failing system calls and restarts."""

import errno
import os
import random
from contextlib import suppress

import pytest

from comity.formats import wal
from comity.node.runtime.turn import WalWrite
from comity.node.storage.kept_segments import KeepLimits, KeptSegments
from comity.node.storage.wal import WriteAheadLog
from comity.server.disk.ballast import BallastFile
from comity.server.disk.segment_store import FileSegmentStore
from comity.server.disk.wal_files import LARGE_FRAME_BYTES, DiskFailedError, DiskFullError, WalFiles
from comity.system.calls import file_calls

GROUP = 7
ERRORS = (errno.ENOSPC, errno.ENOSPC, errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EIO)


class Life:
    """A writer of frames. Each has one record, whose index is the frame's sequence number."""

    def __init__(self, folder, draws):
        self.folder, self.draws = folder, draws
        self.directory = folder / "wal"
        self.directory.mkdir()
        self.acknowledged = {}
        self.sequence = 1
        self.pending = None
        """The record whose write has not been acknowledged."""
        self.failures = 0

    def unreliable(self, call):
        def attempt(*arguments):
            if self.draws.random() < 0.12:
                self.failures += 1
                raise OSError(self.draws.choice(ERRORS), "injected")
            return call(*arguments)

        return attempt

    def break_calls(self, patch):
        pwrite = os.pwrite

        def short_write(fd, data, offset):
            is_short = len(data) > 512 and self.draws.random() < 0.2
            return pwrite(fd, data[: self.draws.choice((0, -offset % 512))] if is_short else data, offset)

        patch.setattr(os, "pwrite", self.unreliable(short_write))
        patch.setattr(file_calls, "posix_fallocate", self.unreliable(file_calls.posix_fallocate))
        for name in ("fsync", "fdatasync"):
            patch.setattr(file_calls, name, self.unreliable(lambda _: None))

    def recover(self):
        """Check what a start would find if the process died now."""
        segments = [(path.name, path.read_bytes()) for path in self.directory.iterdir()]
        log = WriteAheadLog.recover(segments, int((self.folder / "mark").read_bytes() or 0))
        found = {record.index: bytes(record.data) for record in log.peek_recovered(GROUP)}
        assert found in (self.acknowledged, self.acknowledged | {self.sequence: self.pending})
        return log, found

    def run_process(self):
        store = FileSegmentStore(str(self.directory), str(self.folder / "kept"))
        kept = KeptSegments(store, min(self.acknowledged, default=1))
        kept.limits = KeepLimits(0, self.draws.choice((0, 1 << 20)), 1 << 60, 1 << 20)
        ballast = self.draws.choice((None, BallastFile(str(self.folder / "ballast"), 1 << 17)))
        self.files = WalFiles(str(self.directory), ballast, str(self.folder / "mark"), kept)
        self.segment = ""
        chores = (self.files.extend, self.files.refill_ballast, self.files.check_path, self.remove_oldest)
        with pytest.MonkeyPatch.context() as patch:
            self.break_calls(patch)
            with suppress(DiskFailedError):
                for _ in range(20):
                    self.draws.choice(chores)()
                    self.append()
            self.recover()
            self.files.close()
        log, self.acknowledged = self.recover()
        self.sequence = log.last_sequence + 1
        for name, valid in log.truncations:
            os.truncate(self.directory / name, valid)
            if not valid:
                os.unlink(self.directory / name)

    def append(self):
        self.pending = self.draws.randbytes(self.draws.choice((10, 700, 3000, LARGE_FRAME_BYTES)))
        frame = wal.encode_frame(self.sequence, [(GROUP, self.sequence, self.pending)])
        if creates := not self.segment or self.draws.random() < 0.15:
            self.segment = wal.segment_name(self.sequence)
        is_written = not creates and self.files.append_in_place(self.sequence, frame) is not None
        while not is_written:
            with suppress(DiskFullError):
                self.files.append(WalWrite(self.sequence, self.segment, frame, creates))
                self.files.allow_in_place(4000)
                is_written = True
        self.acknowledged[self.sequence], self.pending = self.pending, None
        self.sequence += 1

    def remove_oldest(self):
        if len(names := sorted(os.listdir(self.directory))) > 2:
            self.files.remove(names[:1])
            first = wal.first_sequence(names[1])
            self.acknowledged = {index: data for index, data in self.acknowledged.items() if index >= first}


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(4))
def test_recovery_finds_every_acknowledged_frame(tmp_path, seed):
    life = Life(tmp_path, random.Random(seed))
    for _ in range(8):
        life.run_process()
    assert life.acknowledged
    assert life.failures
