"""Primary-backup replication with views from the metadata group (Alsberg & Day 1976; Vertical Paxos)."""

from comity.protocols.primary_backup.core import PrimaryBackupCore
from comity.protocols.primary_backup.guarantees import promise
from comity.protocols.primary_backup.messages import CODEC
from comity.protocols.primary_backup.options import PrimaryBackupOptions
from comity.protocols.primary_backup.records import adopt_view
from comity.replica import Protocol

__all__ = ["PROTOCOL", "PrimaryBackupCore", "PrimaryBackupOptions"]

PROTOCOL = Protocol(
    name="primary-backup",
    summary="one primary with synchronous or asynchronous backups; the metadata group handles failover",
    options=PrimaryBackupOptions,
    codec=CODEC,
    build=PrimaryBackupCore,
    promise=promise,
    views=True,
    adopt_view=adopt_view,
)
