"""The record of a restore's progress. The hosts cannot tell an interrupted restore from a cluster that needs
one. No restored node starts before the record says `SWAPPED`, and no step moves data afterwards.
"""

from pathlib import Path

import msgspec

from comity.ops.deploy.plan import refuse
from comity.ops.deploy.restore.source import Restored
from comity.ops.hosts.nodes import address_of

RECORD_FILE = "restore.json"
BUILT, SWAPPED, FINISHED = "built", "swapped", "finished"
AGAIN_ADVICE = "to restore once more, pass --again"


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """The options that decide the result. A repeated command has the same."""

    hosts: tuple[str, ...] = ()
    """The address of each host. The default is those of the present nodes."""
    source: str = ""
    at: str = ""
    target: str = ""
    partial: bool = False
    engines: bool = False
    practice: bool = False
    skip_external: bool = False
    users: str = ""


class Record(msgspec.Struct, kw_only=True):
    """The contents of `RECORD_FILE`, which describe the latest restore that has stopped anything."""

    request: Request
    stamp: str
    source: str
    target: str
    nodes: list[tuple[int, list[str]]]
    """The ID and the names of each node. The restored one is first."""
    retired: list[tuple[int, str]]
    """The ID and the address of each old server whose host is not part of the new cluster."""
    stage: str = ""
    saved_s: float = 0
    restored: Restored | None = None
    backup_host: str = ""
    source_host: str = ""
    """The SSH destinations of the hosts that run the new backup, and that read the old one."""
    replaced: dict[str, int] = {}
    """The `Link.until_ms` for each old backup, or 0 for one that this restore stops."""
    unseen: list[str] = []
    """Those of the old backups whose clusters may still run, because none of their hosts was reached."""
    cluster_id: str = ""
    """The restored cluster's ID in its backup. Nodes that have lost their data no longer have it."""
    gateways: list[tuple[int, str]] = []
    """The ID and the address of each gateway of the old cluster."""

    @property
    def first(self) -> tuple[int, str]:
        """The ID and the address of the restored node."""
        node, names = self.nodes[0]
        return node, address_of(names)

    @property
    def name(self) -> str:
        """The name under which the hosts keep their old data."""
        return f"before-restore-{self.stamp}"


def read_record(directory: Path) -> Record | None:
    """Return the record of a PKI directory's latest restore, if there was one. Raises `CommandError`."""
    file = directory / RECORD_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=Record) if file.exists() else None
    except ValueError as error:
        refuse(f"{file} is damaged: {error}; delete it to begin a new restore", 2)
