"""A node that takes the place of a damaged one: the same directory, settings and addresses, another number.

`comity rebuild` only writes DIR/successor.json. The node puts the damaged files aside itself when it starts
next, so that happens under the directory's lock and as the user who owns it (decision 028).
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from comity.server.errors import CorruptDataError

NAME = "successor.json"
ASIDE = "damaged-"
"""With the number of the damaged node: the directory in DIR that keeps its files."""
FILES = ("wal", "state", "written", "keys.json", "audit", "identity.json")
"""Of the damaged node. Whatever else somebody keeps in the directory stays."""


class Replacement(msgspec.Struct, frozen=True, kw_only=True):
    """What the file says."""

    place: int
    """The number in the node's settings, which stay as they are."""
    node: int
    """Its number in the cluster."""
    replaces: int
    members: str
    """Where the cluster is found, as the setting `members` has it."""
    invitation: str = ""
    begun: bool = False
    """Whether the damaged files were put aside. That happens once: afterwards they are the successor's."""

    def write(self, directory: Path) -> None:
        """Durably, and for the owner of the directory only. Raises `OSError`."""
        draft, owner = directory / f"{NAME}.new", directory.stat()
        draft.unlink(missing_ok=True)
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            if not os.geteuid():
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
            file.write(msgspec.json.encode(self) + b"\n")
            file.flush()
            os.fsync(file.fileno())
        draft.replace(directory / NAME)
        sync_directory(directory)

    def begin(self, directory: Path) -> None:
        """Put the damaged files aside; after a crash, the rest of them. Raises `OSError`."""
        aside = directory / f"{ASIDE}{self.replaces}"
        aside.mkdir(0o750, exist_ok=True)
        for name in FILES:
            if os.path.lexists(directory / name):
                (directory / name).rename(aside / name)
        # Without TLS the others tell the key again. With it, this may be the only copy on this machine.
        if not self.invitation and (directory / "cluster.key").exists():
            (directory / "cluster.key").rename(aside / "cluster.key")
        sync_directory(aside)
        sync_directory(directory)
        msgspec.structs.replace(self, begun=True).write(directory)


def successor_in(directory: str | Path) -> Replacement | None:
    """None where the node of this directory was never rebuilt. Raises `CorruptDataError`."""
    path = os.path.join(directory, NAME)
    if not os.path.exists(path):
        return None
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=Replacement)
    except OSError as error:
        raise CorruptDataError(f"{path} cannot be read: {error.strerror}", "check its permissions") from error
    except ValueError as error:
        raise CorruptDataError(
            f"{path} is damaged: {error}", "remove it, then see `comity rebuild`"
        ) from error


def sync_directory(path: str | Path) -> None:
    """Make the names in it durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
