"""What a node knows of its deployment even without its data: files in its secrets directory.

They are not settings, because a setting would need a restart.
"""

import os
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

from comity.node.runtime import container_advice
from comity.server.config import ServerConfig
from comity.server.disk.datadir import is_unused, read_bootstrap
from comity.server.errors import DataDirectoryError
from comity.server.replacement import read_replacement
from comity.system.calls import file_calls
from comity.system.containers import is_in_container
from comity.system.files import sync_directory

EXPECT_DATA_FILE = "expect-data"
"""The node belongs to a cluster that has run, and must not form a new one. A node that writes the file itself
lists its data directory there, because it cannot know who else uses these secrets.
"""
EXPECT_BACKUP_FILE = "expect-backup"
"""The cluster should have a backup, unless an operator has stopped it."""
EXPECT_FRONT_FILE = "expect-etcd"
"""An etcd front should serve at the HOST:PORT in this file, with a certificate of this cluster."""
_LISTED = b"data="


def front_page(is_standby: bool) -> str:
    """Return the page that shows whether a front works. On a standby it only has to run, because it waits for
    the promotion. A full store is no fault of its fronts.
    """
    return "/livez" if is_standby else "/health?exclude=NOSPACE"


def is_expected(settings: ServerConfig, file: str) -> bool:
    """Return whether the node's secrets have one of the files above."""
    return bool(settings.secrets) and os.path.exists(os.path.join(settings.secrets, file))


def expects_data(settings: ServerConfig) -> bool:
    """Return whether the node's secrets say that its data directory has had data."""
    if settings.engine == "memory" or not is_expected(settings, EXPECT_DATA_FILE):
        return False
    try:
        lines = Path(settings.secrets, EXPECT_DATA_FILE).read_bytes().splitlines()
    except OSError:
        return True
    listed = [line for line in lines if line.startswith(_LISTED)]
    return not listed or _listing(settings) in listed


def record_data(settings: ServerConfig, note: Callable[..., None]) -> None:
    """Make `expects_data` true, if the node may write to its secrets. Call this once the node has served."""
    if not settings.secrets or settings.engine == "memory" or settings.backend or settings.gateway:
        return
    path = os.path.join(settings.secrets, EXPECT_DATA_FILE)
    try:
        if not expects_data(settings):
            with open(path, "ab", buffering=0) as file:  # In place: the name may be a link to a volume.
                file.write(_listing(settings) + b"\n")
                file_calls.fsync(file.fileno())
            sync_directory(settings.secrets)
    except OSError as error:
        note("expect-data is missing", file=path, reason=error.strerror)


def _listing(settings: ServerConfig) -> bytes:
    return _LISTED + quote(os.fsencode(os.path.abspath(settings.data))).encode()


def check_data(settings: ServerConfig) -> None:
    """Raise `DataDirectoryError` if a node that has had data would form a new cluster.

    This writes nothing, so the node starts as soon as its volume is back or a rebuild has begun.
    """
    if not expects_data(settings):
        return
    began = read_bootstrap(settings.data, settings.node)
    is_joining = began.joining if began else settings.joining or bool(settings.invitation)
    if is_joining or not is_unused(settings.data) or read_replacement(settings.data) is not None:
        return
    node = settings.node
    rebuild = f"run `comity deploy rebuild {node}` or `comity rebuild {node}`"
    restore = "run `comity deploy restore`, or see `comity manual operating/disaster-recovery`"
    forget = f"delete {os.path.join(settings.secrets, EXPECT_DATA_FILE)} on every node"
    if is_in_container():
        rebuild, restore = (
            f"rebuild this one as in {container_advice.MANUAL}",
            "restore the backup as described there",
        )
        forget = "run create_secrets.py, or Compose's setup, with --no-installed"
    raise DataDirectoryError(
        f"node {node} belongs to the cluster {settings.cluster!r}, but {settings.data} has no data, so the "
        "node does not start",
        f"if a volume is missing, mount it; if most nodes still have their data, {rebuild}; otherwise "
        f"{restore}; to join a restored cluster, pass the --join-token from `comity member add`; to start a "
        f"new, empty cluster instead, {forget}",
    )
