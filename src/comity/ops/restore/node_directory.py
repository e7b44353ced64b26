"""The data directory of a configured node, as the destination of `comity restore --config`."""

import os
import socket
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from comity.backup.errors import BackupError
from comity.backup.image import Image
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP
from comity.replica import Member
from comity.server.config import ServerConfig
from comity.server.disk.datadir import SCRATCH_PREFIX, lock_holder
from comity.server.encryption import load_master_key
from comity.server.listener import split_address
from comity.system.files import (
    hand_over,
    move,
)

CONNECT_TIMEOUT_S = 1.0


def own_member(settings: ServerConfig) -> Member:
    """Return the addresses under which the other nodes know this node."""
    listed = (each for each in settings.membership() if each.node == settings.node)
    return next(listed, Member(settings.node, settings.peer, settings.redis))


def other_members(settings: ServerConfig) -> list[Member]:
    """Return the other nodes that the settings list."""
    return [each for each in settings.membership() if each.node != settings.node]


def return_overrides_to_first_ids(image: Image) -> None:
    """Copy each rebuilt node's overrides to the ID in its settings, which it has in a restored cluster."""
    own = image.catalogue.node_overrides
    first = {node % REBUILD_ID_STEP or node: own[node] for node in sorted(own)}
    image.catalogue = replace(image.catalogue, node_overrides=own | first)


def check_destination(settings: ServerConfig) -> None:
    """Check that the node can become a new cluster. Raises `BackupError` and `SettingsError`."""
    if settings.engine == "memory":
        raise BackupError("a node with the memory engine has no data directory; set engine to rocksdb")
    if settings.encryption_key:
        load_master_key(settings.encryption_key)
    _check_empty(Path(settings.data))
    for member in other_members(settings):
        if member.peer and _is_listening(member.peer):
            raise BackupError(
                f"node {member.node} is running at {member.peer}. If it has the restored data, add this node "
                f"with `comity member add {settings.node} {settings.peer} {settings.redis}`: only one node "
                "is restored. Otherwise stop it, move its files aside, and run this command again"
            )


def _check_empty(data: Path, own_scratch: str = "") -> None:
    if process := lock_holder(str(data)):
        raise BackupError(
            f"{data} is in use by process {process}; stop that node, move its files aside, and run this "
            "command again"
        )
    present = sorted(set(os.listdir(data) if data.exists() else ()) - {"lost+found", own_scratch})
    if present and all(name.startswith(SCRATCH_PREFIX) for name in present):
        raise BackupError(
            f"another restore into {data} is running or was interrupted; if it was interrupted, delete "
            f"{data / present[0]} and run this command again"
        )
    if present:
        raise BackupError(
            f"{data} is not empty, and a restore never overwrites data; move its contents aside and run this "
            "command again"
        )


def _is_listening(address: str) -> bool:
    with suppress(OSError), socket.create_connection(split_address(address), CONNECT_TIMEOUT_S):
        return True
    return False


def install(staged: Path, data: Path) -> None:
    """Move a node's files from `staged`, which is in a scratch directory within `data`, into `data`.

    `data` itself stays, because it may be a mount point. identity.json moves last, so that no node starts on
    a part of the files. If root runs the restore, the files go to the owner of `data`.
    """
    _check_empty(data, staged.parent.name)
    hand_over(staged, data)
    for each in sorted(staged.iterdir(), key=lambda each: each.name == "identity.json"):
        move(each, data / each.name)
