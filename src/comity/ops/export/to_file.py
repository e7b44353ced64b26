"""The procedure of `comity export`, which reads the cluster through its Redis ports."""

import sys
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from comity.backup.errors import BackupError
from comity.backup.node_client import RespNodes
from comity.ops.backup_control import backup_progress, open_connection
from comity.ops.errors import CommandError
from comity.ops.export.rdb_file import RdbFile
from comity.ops.export.snapshot import omissions, require_complete, take_snapshot
from comity.ops.redis_connection import resolve_url
from comity.store.errors import StoreError
from comity.store.rdb.flavors import Flavor


class ExportResult(NamedTuple):
    """The contents of an exported file."""

    at_ms: int
    """The time of the exported data, in Unix milliseconds."""
    keys_by_database: dict[int, int]
    """The number of keys in each database that has any."""
    libraries: int
    """The number of function libraries."""
    has_field_ttls: bool
    warnings: list[str]


def export_to_file(
    url: str, path: Path | None, flavor: Flavor, scratch: Path | None, accepted: Collection[str]
) -> ExportResult:
    """Export the cluster at `url` to a file, or to standard output if `path` is None.

    A file whose name ends in .gz is gzipped. Temporary files go to `scratch`, or else beside the file, or
    else to the system's temporary directory. Raises `CommandError`, also for `omissions` whose options are
    not in `accepted`.
    """
    gzipped = path is not None and path.suffix.lower() == ".gz"
    if path is not None:
        if path.exists() and not path.is_file():
            raise CommandError(f"{path} is not a regular file; name a file, or - for standard output", 2)
        path = path.resolve()
        scratch = scratch or path.parent
    for directory in filter(None, (scratch, path and path.parent)):
        if not directory.is_dir():
            raise CommandError(f"the directory {directory} does not exist", 2)
    backup_progress(url)  # This reports a wrong address, a failed login or a missing permission at once.
    nodes = RespNodes(open_connection)

    def disconnect() -> None:
        nodes.connect_to(())

    try:
        with take_snapshot(nodes, resolve_url(url), scratch, disconnect) as snapshot:
            require_complete(snapshot, accepted)
            file = RdbFile(snapshot, flavor)
            if path is None:
                sys.stdout.buffer.writelines(file.parts())
                sys.stdout.buffer.flush()
            else:
                file.save(path, gzipped=gzipped)
            return ExportResult(
                snapshot.at_ms,
                dict(file.keys_by_database),
                len(snapshot.image.catalogue.libraries),
                file.has_field_ttls,
                [*omissions(snapshot).values(), *file.warnings()],
            )
    except (BackupError, StoreError, OSError) as error:
        raise CommandError(str(error), 1) from None
    finally:
        disconnect()
