"""Captures one complete recovery point of a running cluster, and restores it into temporary storage.

A recovery point is a state of the cluster that a backup can restore. It is built from a snapshot of each
replication group and the log entries that follow it.
"""

import secrets
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from comity.backup.archive import Archive
from comity.backup.capture import BackupCapture
from comity.backup.errors import BackupError
from comity.backup.format import WHOLE, Chunk, Pack, Packer, PackName
from comity.backup.gaps import missed_writes_warning
from comity.backup.image import Image
from comity.backup.node_client import Nodes
from comity.backup.replay import read_restore_point, replay
from comity.backup.service import RETRY_S
from comity.backup.targets import Folder
from comity.node.runtime.messages.backup import EXPORT_RUN, export_progress
from comity.ops.backup_common import scratch_storage
from comity.security.ciphers import KEY_BYTES
from comity.store.engines.packed import PackedEngine

STALL_TIMEOUT_S = 30.0
"""An export fails after this long without a complete recovery point and without new snapshot data."""
CAPTURE_INTERVAL_S = 1.0
"""How often new log entries are fetched while snapshots are in progress."""
QUICK_RETRY_WINDOW_S = 5.0
"""After this long without progress, attempts slow down to `CAPTURE_INTERVAL_S`."""
MAX_SNAPSHOT_ATTEMPTS = 10
"""An export fails if the snapshot of one replication group has to be started more often than this."""
SEGMENT_BYTES = 2 << 20
"""The size at which the captured records are stored as a segment, which is one temporary file."""
ENGINE_MEMORY_BYTES = 8 << 20
"""The temporary data is written and read in order, so larger buffers would not help."""


class Snapshot(NamedTuple):
    """The data at the time `at_ms`. `warning` says why it may lack acknowledged writes, or is empty."""

    image: Image
    at_ms: int
    warning: str


class _ScratchArchive(Archive):
    """The segments of one export, encrypted with a key that exists only in this process."""

    def __init__(self, path: Path) -> None:
        super().__init__(Folder(path), secrets.token_bytes(KEY_BYTES))
        self.listing: dict[PackName, int] = {}
        """The size in bytes of each stored segment."""
        self.complete: PackName | None = None
        """The latest segment that ends with a complete recovery point, if any."""

    def add(self, name: PackName, pack: Pack) -> None:
        """Store a segment. Raise `BackupError` if a snapshot has exceeded `MAX_SNAPSHOT_ATTEMPTS`."""
        if any(isinstance(piece, Chunk) and piece.serial > MAX_SNAPSHOT_ATTEMPTS for piece in pack.pieces):
            raise BackupError(
                "the data changes faster than it can be copied; try again under less load, or raise "
                "bounds.backup_bytes"
            )
        data = self.encode(str(name), pack)
        self.target.put(str(name), data)
        self.listing[name] = len(data)
        if name.kind == WHOLE:
            self.complete = name

    def read_packs(self, names: Sequence[PackName]) -> Iterator[Pack]:
        """Read one segment at a time, because prefetching from a local disk would only cost memory."""
        return map(self.read_pack, names)


def _capture(nodes: Nodes, seeds: Collection[str], archive: _ScratchArchive) -> PackName:
    """Copy the cluster until there is a complete recovery point, and return the name of its segment."""
    capture = BackupCapture(nodes, seeds, Packer(EXPORT_RUN, archive.add, SEGMENT_BYTES), export_progress)
    progress_s = nodes.now_s()
    while True:
        began_s = nodes.now_s()
        capture.capture()
        if archive.complete is not None:
            return archive.complete
        if capture.run_cancelled:
            raise BackupError("the nodes run a release that cannot export; upgrade them first")
        if nodes.now_s() > progress_s + STALL_TIMEOUT_S:
            raise BackupError(f"no consistent snapshot could be taken: {capture.last_error}")
        if capture.fetch_snapshots(nodes.now_s() + CAPTURE_INTERVAL_S):
            progress_s = nodes.now_s()
        # Each attempt pauses writes.
        is_stalled = nodes.now_s() > progress_s + QUICK_RETRY_WINDOW_S
        nodes.sleep(max(0.0, began_s + (CAPTURE_INTERVAL_S if is_stalled else RETRY_S) - nodes.now_s()))


@contextmanager
def take_snapshot(
    nodes: Nodes, seeds: Collection[str], scratch: Path | None, on_captured: Callable[[], None]
) -> Iterator[Snapshot]:
    """Copy the cluster into a temporary directory, within `scratch` if that is given. Raises `BackupError`.

    `on_captured` is called once the nodes are no longer needed. The temporary data is always encrypted,
    because the cluster's own data may be.
    """
    storage = partial(scratch_storage, encrypted=True, memory_bytes=ENGINE_MEMORY_BYTES)
    with storage(scratch) as (path, blocks), storage(path) as (_, changes):
        archive = _ScratchArchive(path / "segments")
        name = _capture(nodes, seeds, archive)
        on_captured()
        point = read_restore_point(archive, name)
        image = replay(archive, archive.listing, name, PackedEngine(blocks, changes), scratch=str(path))
        archive.target.delete([str(each) for each in archive.listing])
        yield Snapshot(image, point.at_ms, missed_writes_warning(point.groups.values()))


def omissions(snapshot: Snapshot) -> dict[str, str]:
    """Return the data that an RDB file would lack, by the option of `comity export` that accepts that."""
    image = snapshot.image
    external = ", ".join(sorted(image.external_keyspaces))
    found = {
        "--skip-external": external and f"keyspaces in external backends are not exported: {external}",
        "--drop-siblings": "; ".join(chain.from_iterable(map(image.dropped_siblings, image.shard_maps))),
        "--partial": snapshot.warning,
    }
    return {option: text for option, text in found.items() if text}


def require_complete(snapshot: Snapshot, accepted: Collection[str] = ()) -> None:
    """Raise `BackupError` if there are other `omissions` than those that the options in `accepted` name."""
    if found := {option: text for option, text in omissions(snapshot).items() if option not in accepted}:
        raise BackupError(
            f"nothing was written, because the file would lack data ({'; '.join(found.values())}); "
            f"to accept that, run `comity export` with {' '.join(found)}"
        )
