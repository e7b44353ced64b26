"""The secret that the nodes of a cluster show one another when a link begins.

The first leader of the control group decides on one, in its log (see `node.control.secret`), and every member
keeps it in its data directory. Or the settings name a file that has it; then nobody without it is believed.
"""

from __future__ import annotations

import os

from comity.server.errors import SettingsError

NAME = "cluster.key"
LEAST_CHARACTERS = 32


class ClusterKeyFile:
    """What this node shows, and wants to be shown. Empty until it is known."""

    def __init__(self, file: str = "") -> None:
        self.given = bool(file)
        """Whether the settings name its file: then it never changes, and is told to nobody."""
        self.text = _from_settings(file) if file else ""
        self.path = ""
        """Where it is kept, "" for nowhere."""

    def keep_in(self, directory: str) -> None:
        """Take what the data directory has, and keep there what comes."""
        if not self.given:
            self.path = os.path.join(directory, NAME)
            self.text = _kept(self.path)

    @property
    def key(self) -> bytes:
        """For the proofs."""
        return self.text.encode()

    def write(self, text: str) -> None:
        """Keep it, durably and for this user only. Raises `OSError`."""
        draft = self.path + ".new"
        descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with open(descriptor, "w", encoding="ascii") as file:
            file.write(text + "\n")
            file.flush()
            os.fsync(file.fileno())
        os.replace(draft, self.path)
        directory = os.open(os.path.dirname(self.path), os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def _from_settings(file: str) -> str:
    try:
        with open(file, encoding="ascii") as opened:
            text = opened.read().strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not ASCII text"
        raise SettingsError(f"cluster key file {file} cannot be read: {reason}") from error
    if len(text) < LEAST_CHARACTERS:
        raise SettingsError(
            f"cluster key file {file} has {len(text)} characters; the minimum is {LEAST_CHARACTERS}",
            f"generate one with: openssl rand -hex 32 > {file}",
        )
    return text


def _kept(path: str) -> str:
    """What the data directory has. Where that is nothing, or damaged, the control group's log tells it
    again."""
    try:
        with open(path, encoding="ascii") as file:
            text = file.read().strip()
    except (OSError, UnicodeDecodeError):
        return ""
    return text if len(text) >= LEAST_CHARACTERS else ""
