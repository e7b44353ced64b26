"""Copies a local cluster whose data is below the floor, because its start raises that data for good."""

import shutil
from contextlib import suppress
from pathlib import Path

from comity import __version__
from comity.node.storage.wal import WriteAheadLog
from comity.ops.errors import CommandError
from comity.ops.local.data_dir import node_directories
from comity.server.disk.datadir import lock_holder
from comity.server.encryption import DataKeys, is_encrypted
from comity.server.errors import StartError
from comity.system.files import make_durable


def copy_if_below_floor(data: Path, key_source: str) -> Path | None:
    """Return the copy of the nodes' directories, if they needed one. Raises `CommandError`.

    While no node has raised its data, that data is as good as any earlier copy, which is therefore replaced.
    """
    nodes, is_old = node_directories(data).values(), False
    for log in filter(None, (_log_end(each, key_source) for each in nodes)):
        if log.found_format and not log.is_below_floor:
            return None
        is_old |= log.is_below_floor
    if not is_old:
        return None
    for each in nodes:
        if process := lock_holder(str(each)):
            raise CommandError(
                f"this data is too old for a rolling upgrade, and process {process} uses {each}; nothing was "
                "changed; stop all nodes first",
                1,
            )
    copy = data / f"before-{__version__}"
    try:
        for each in nodes:
            shutil.rmtree(copy / each.name, ignore_errors=True)
            shutil.copytree(each, copy / each.name)
        for each in (*copy.rglob("*"), copy):
            make_durable(each)
    except OSError as error:
        raise CommandError(
            f"cannot copy the old data to {copy} before it is upgraded: {str(error)[:300]}; no node was "
            "started; delete the partial copy, and check the free space and the permissions",
            1,
        ) from None
    return copy


def _log_end(directory: Path, key_source: str) -> WriteAheadLog | None:
    """Read the last two segments, as the last may be torn. The node reports what cannot be read."""
    with suppress(OSError, ValueError, StartError):
        keys = DataKeys(str(directory), key_source, created=False) if is_encrypted(str(directory)) else None
        segments = [(each.name, each.read_bytes()) for each in sorted(directory.glob("wal/*.wal"))[-2:]]
        return WriteAheadLog.recover(segments, cipher=keys.cipher() if keys else None)
    return None
