"""Building blocks shared by the log-based protocols: Raft, chain replication and primary-backup.

A `LoggedCore` is built from these components, none of which refers back to it:

- `DurableLog` holds the entries and the durable, matched and commit indexes. `LogRecovery` rebuilds it from
  the WAL. `DurabilityTracker` holds messages back until the state they depend on is durable.
- `Replicator` sends entries and snapshots to followers, with one `Progress` each. `IncomingSnapshot` receives
  a snapshot.
- In Raft and primary-backup, `HeartbeatRounds` confirms leadership for reads, and `ReadIndexClient` is the
  follower's side of a read.
- In chain replication and primary-backup, `RollbackCheck` finds a replica that runs on an old copy.

Each protocol derives its message types from those in `messages`.
"""

from comity.replica.logged.core import Handler, LoggedCore
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.durable import DurableLog
from comity.replica.logged.follower_reads import ReadIndexClient
from comity.replica.logged.heartbeats import LONG_AGO_NS, HeartbeatRounds, next_aligned_ns
from comity.replica.logged.log import ENTRY_OVERHEAD_BYTES, Log, size_of
from comity.replica.logged.messages import COMMAND, MEMBERS, NOOP, Entry, Natural, flaw_of, flaw_of_snapshot
from comity.replica.logged.options import LogOptions
from comity.replica.logged.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from comity.replica.logged.recovery import Appended, Base, LogRecovery, base_record, entry_record
from comity.replica.logged.replicator import Replicator
from comity.replica.logged.rollback import UNCHECKED, RollbackCheck
from comity.replica.logged.snapshots import IncomingSnapshot, PartialSnapshot
from comity.units import MILLISECOND_NS

__all__ = [
    "COMMAND",
    "ENTRY_OVERHEAD_BYTES",
    "LONG_AGO_NS",
    "MEMBERS",
    "MILLISECOND_NS",
    "NOOP",
    "PROBE",
    "REPLICATE",
    "SNAPSHOT",
    "UNCHECKED",
    "Appended",
    "Base",
    "DurabilityTracker",
    "DurableLog",
    "Entry",
    "Handler",
    "HeartbeatRounds",
    "IncomingSnapshot",
    "Log",
    "LogOptions",
    "LogRecovery",
    "LoggedCore",
    "Natural",
    "PartialSnapshot",
    "Progress",
    "ReadIndexClient",
    "Replicator",
    "RollbackCheck",
    "base_record",
    "entry_record",
    "flaw_of",
    "flaw_of_snapshot",
    "next_aligned_ns",
    "size_of",
]
