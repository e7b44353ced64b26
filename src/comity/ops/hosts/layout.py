"""Where the installers put a node and the backup on a host."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

PROGRAM_DIRECTORY = "/opt/comity/bin"
"""Where a host's `comity` is looked for, before the PATH."""


class Ports(NamedTuple):
    """The ports of a node."""

    redis: int
    peer: int
    admin: int


@dataclass(frozen=True)
class Service:
    """A systemd service. `name` is also its account."""

    name: str
    secrets: str
    settings: str = ""

    @property
    def unit(self) -> str:
        """The path of the unit."""
        return f"/etc/systemd/system/{self.name}.service"

    @property
    def data(self) -> str:
        """The directory that the service writes to."""
        return f"/var/lib/{self.name}"


PORTS = Ports(6379, 6479, 6579)
NODE_SERVICE = Service("comity", "/etc/comity-secrets", "/etc/comity.toml")
BACKUP_SERVICE = Service("comity-backup", "/etc/comity-backup")
BACKUP_OPTIONS_FILE = "/etc/comity-backup.env"
"""The operator's environment variables for the backup, such as a bucket's credentials."""
