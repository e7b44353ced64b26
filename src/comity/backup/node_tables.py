"""Storage into which a backup is replayed so that the restored node can adopt its files.

Every stored key contains its group's ID, and encryption binds a value to its key. So the new cluster's group
IDs and the new node's data keys are chosen before the replay. The node gets hard links to the tables, and the
image stays readable and unchanged beside it.
"""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from comity.backup.format import RestorePoint
from comity.server.config import ServerConfig
from comity.server.disk.datadir import DataDirectory
from comity.server.encryption import KEYS_FILE, DataKeys
from comity.store.engines import Engine
from comity.store.engines.encrypted import EncryptedEngine
from comity.system.files import move, sync_directory

SKIPPED_GROUP_IDS = 1 << 20
"""The number of group IDs left unused, since the old cluster may have allocated more after the backup."""
UNLISTED_GROUP_IDS = 1 << 20
"""An allowance for the IDs that a recovery point does not list, such as those of dropped keyspaces and gaps.
If the replayed catalogue shows that it was too small, the records are copied instead.
"""


class NodeTables:
    """The storage engine for a recovery point's metadata group and Raft groups, in the directory `scratch`.

    `encryption_key` is the source of the new node's master key, or empty. Raises `StartError`.
    """

    def __init__(
        self, scratch: Path, point: RestorePoint, encryption_key: str, memory_bytes: int | None
    ) -> None:
        from comity.store.engines.ingesting import IngestingEngine

        listed = [number for number, share in point.groups.items() if number and not share.group.fixed]
        self.shift = max(listed, default=0) - min(listed, default=0) + SKIPPED_GROUP_IDS + UNLISTED_GROUP_IDS
        """What is added to the ID of each group in the catalogue."""
        raft = [number for number in listed if point.groups[number].group.replication == "raft"]
        self.group_ids = {0: 0} | {number: number + self.shift for number in raft}
        """The new ID of each group that is stored here, by its old ID."""
        self._keys = DataKeys(str(scratch), encryption_key, created=True) if encryption_key else None
        with_snapshots = [
            new for old, new in self.group_ids.items() if (base := point.groups[old].base) and base.serial
        ]
        self._tables = IngestingEngine(str(scratch / "tables"), memory_bytes, with_snapshots)
        self.engine: Engine = (
            EncryptedEngine(self._tables, self._keys.cipher()) if self._keys else self._tables
        )

    def create_data_directory(self, settings: ServerConfig) -> None:
        """Durably create a node's data directory with these tables and keys. `engine` becomes read-only."""
        with closing(
            DataDirectory(settings.data, settings.cluster, settings.node, settings.bootstrap())
        ) as directory:
            if self._keys:
                move(Path(self._keys.path), Path(directory.path, KEYS_FILE))
            mode = os.stat(directory.state_path).st_mode
            os.rmdir(directory.state_path)
            self._tables.hand_over(directory.state_path)
            os.chmod(directory.state_path, mode)
            sync_directory(directory.path)


@contextmanager
def node_tables(
    scratch: Path, point: RestorePoint, encryption_key: str, memory_bytes: int | None = None
) -> Iterator[NodeTables | None]:
    """Open `NodeTables`, or provide None if the file system has no hard links."""
    (probe := scratch / "probe").touch()
    try:
        os.link(probe, scratch / "probe-link")
    except OSError:
        has_links = False
    else:
        has_links = True
    if not has_links:
        yield None
        return
    tables = NodeTables(scratch, point, encryption_key, memory_bytes)
    with closing(tables.engine):
        yield tables
