"""Replaces a damaged node with one that has a new ID but the same directory, settings and addresses.

`comity rebuild` only writes DIR/successor.json. The node moves the damaged files aside at its next start, so
that this happens under the directory's lock and as its owner.

The files stay inside the directory, which is often a mount point. The command starts no node, because the
existing supervisor has the right settings and secrets. It adds a learner whose ID is 1000 higher, and one
joint configuration change then makes that a voter and removes the old ID. Each step follows from the
cluster's state, so the command can resume.

The node has forgotten votes and acknowledgements, so reusing its ID would need a separate safety argument for
each protocol. The next free ID may have been used before, and a StatefulSet's next pod needs it. An automatic
rebuild would let one bug make all nodes discard their data.
"""

import os
from pathlib import Path

import msgspec

from comity.server.errors import CorruptDataError
from comity.system.files import (
    make_directory,
    move,
    replace_file,
)

REPLACEMENT_FILE = "successor.json"
DAMAGED_DIR_PREFIX = "damaged-"
"""The prefix of the subdirectory that keeps a damaged node's files. The node's ID follows."""
FILES_MOVED_ASIDE = (
    "kept",
    "wal",
    "state",
    "written",
    "keys.json",
    "audit",
    "identity.json",
    "repair.json",
    "state.new",
)
"""The files that are always moved aside. `cluster.key` is moved too if the replacement has no join token, and
any other file stays.
"""


class Replacement(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of successor.json, with which `comity rebuild` tells a damaged node to restart under a new
    node ID.
    """

    place: int
    """The node ID in the settings. It stays the same across rebuilds, so the settings need no editing."""
    node: int
    """The replacement's node ID in the cluster."""
    replaces: int
    """The node ID of the damaged node."""
    members: str
    """The cluster's addresses, in the syntax of the setting `members`."""
    invitation: str = ""
    """The replacement's join token; "" if the cluster needs none."""
    begun: bool = False
    """Whether the damaged files have been moved aside. After that, the files belong to the replacement."""

    def write(self, directory: Path) -> None:
        """Write the file durably, readable only by the directory's owner. Raises `OSError`."""
        replace_file(directory / REPLACEMENT_FILE, msgspec.json.encode(self) + b"\n")

    def directory_aside(self, directory: Path) -> Path:
        """Return the subdirectory for the damaged files."""
        return directory / f"{DAMAGED_DIR_PREFIX}{self.replaces}"

    def move_old_files_aside(self, directory: Path) -> None:
        """Move the damaged files to a subdirectory. This can resume after a crash. Raises `OSError`."""
        aside = self.directory_aside(directory)
        make_directory(aside, 0o750)
        for name in FILES_MOVED_ASIDE:
            if os.path.lexists(directory / name):
                move(directory / name, aside / name)
        # Without TLS, the cluster supplies the key again. With TLS, this may be the machine's only copy.
        if not self.invitation and (directory / "cluster.key").exists():
            move(directory / "cluster.key", aside / "cluster.key")
        if not any(aside.iterdir()):  # The disk was new.
            aside.rmdir()
        msgspec.structs.replace(self, begun=True).write(directory)


def read_replacement(directory: str | Path) -> Replacement | None:
    """Read a directory's successor.json, or return None if it has none. Raises `CorruptDataError`."""
    path = os.path.join(directory, REPLACEMENT_FILE)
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
