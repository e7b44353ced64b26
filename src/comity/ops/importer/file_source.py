"""Imports an RDB file, an append-only file (AOF) or an AOF directory.

Before the first key is written, RDB data is verified and an AOF is replayed in full. Damage inside a single
value may still be found later.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from comity.formats.errors import FormatError
from comity.ops.importer.aof.parsing import COMMAND_STARTS, IncompleteTailError, read_commands
from comity.ops.importer.aof.replay import Replay
from comity.ops.importer.aof.scratch import ScratchStore
from comity.ops.importer.file_set import files_of, read_chunks
from comity.ops.importer.guard import Guard
from comity.ops.importer.rdb_values import Sink, write_entries
from comity.ops.transfer.target import Target
from comity.store.engines.layout import EXPIRES_MS
from comity.store.errors import StoreError
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import RdbFile, ReportLoss, starts_rdb


def import_file(path: Path, target: Target, advance: Callable[[int], None], guard: Guard) -> None:
    """Import the data that a server would load from `path`. Raise `FormatError` or `OSError`.

    `advance` is called with the number of bytes read since its last call.
    """
    files = files_of(path)
    report_loss = target.report_loss
    if files == [path] and not path.stat().st_size:
        raise FormatError("the file is empty")
    has_commands = [_verify(file, path, report_loss) for file in files]
    used = [file for file in files if file.stat().st_size]
    if len(used) == 1 and not any(has_commands):
        guard.check(partial(_copy_rdb, used[0], path))
        guard.record.begin()
        _copy_rdb(used[0], path, target, advance)
        return
    try:
        with (
            TemporaryDirectory(prefix="comity-import-") as directory,
            closing(ScratchStore(directory, encrypted=True)) as store,
        ):
            replay = Replay(store, _now_ms(), report_loss)
            for file in used:
                with _reading(file, path, advance) as reader:
                    _replay(reader, replay, report_loss, file.name if file == used[-1] else "")
            guard.check(lambda comparison: store.copy_to(comparison, _now_ms()))
            guard.record.begin()
            store.copy_to(target, _now_ms())
            _report_doubts(store, report_loss)
    except StoreError as error:
        raise OSError(f"cannot replay the AOF in a temporary directory (see TMPDIR): {error}") from error


def _copy_rdb(file: Path, source: Path, sink: Sink, advance: Callable[[int], None] = lambda _: None) -> None:
    with _reading(file, source, advance) as reader:
        if reader.peek(1):
            write_entries(RdbFile(reader), sink, _now_ms())


def _report_doubts(store: ScratchStore, report_loss: ReportLoss) -> None:
    for number, database in store.databases.items():
        for key, reason in database.doubts.items():
            cell = database.cell(key)
            if not (cell and (0 < cell[EXPIRES_MS] <= _now_ms() or store.rejection(cell))):
                report_loss(number, key, f"it was imported, but may differ from the server's: {reason}")


def _now_ms() -> int:
    return int(time.time() * 1000)


@contextmanager
def _reading(
    file: Path, source: Path, advance: Callable[[int], None] = lambda _: None, *, sums: bool = False
) -> Iterator[FileReader]:
    """Open a file. Its errors name it, unless it is the `source` that the user has named.

    With `sums`, the reader computes the checksum of what it reads.
    """
    try:
        with closing(read_chunks(file, advance)) as chunks:
            yield FileReader(chunks, sums=sums)
    except FormatError as error:
        raise FormatError(f"{file.name}: {error}" if file != source else str(error)) from None


def _verify(file: Path, source: Path, report_loss: ReportLoss) -> bool:
    """Verify the RDB part of a file, and return whether the file has commands."""
    with _reading(file, source, sums=True) as reader:
        if not starts_rdb(reader):
            if reader.peek(1) not in (b"", *COMMAND_STARTS):
                raise FormatError("neither an RDB file nor an AOF")
            return bool(reader.peek(1))
        rdb = RdbFile(reader, report_loss)
        rdb.verify()
        following = reader.peek(1)
        # A server ignores what follows a plain RDB file, such as the end mark of a diskless transfer.
        return following in COMMAND_STARTS or (bool(following) and rdb.is_preamble)


def _replay(reader: FileReader, replay: Replay, report_loss: ReportLoss, last_name: str) -> None:
    """Replay one file. `last_name` is its name if it is the last one, which a crash may have cut short."""
    if starts_rdb(reader):
        replay.store.load(rdb := RdbFile(reader))
        replay.redis_version = rdb.redis_version
    replay.start_file()
    try:
        for written_ms, args in read_commands(reader):
            replay.execute(args, written_ms)
    except IncompleteTailError as error:
        if not last_name or not error.position:
            raise
        report_loss(None, last_name.encode(errors="replace"), f"{error}; everything before it is imported")
