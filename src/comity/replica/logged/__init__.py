"""What protocols that replicate a log have in common, whoever writes it and whoever decides.

A core (`LoggedCore`) owns parts, and a part never knows its core:

- `DurableLog` is the log with its books: what is on disk, what is the leader's too, what is committed.
  `LogRecovery` brings it back from the journal. `DurabilityTracker` says what must be durable
  before a message leaves.
- `Replicator` are the replicas that are sent the log, each with its `Progress`, and snapshots for those that
  need one. `IncomingSnapshot` is the other end of a snapshot's way.
- `HeartbeatRounds` are numbered heartbeats, and the reads of a leader that they confirm.
`ReadIndexClient` are the reads
  of a follower.

The messages of a protocol are made of those in `messages`.
"""

from comity.replica.logged.core import Handler, LoggedCore
from comity.replica.logged.durability import DebugTrail, DurabilityTracker
from comity.replica.logged.durable import DurableLog
from comity.replica.logged.follower_reads import ReadIndexClient
from comity.replica.logged.heartbeats import LONG_AGO_NS, HeartbeatRounds, next_on_grid
from comity.replica.logged.log import ENTRY_OVERHEAD_BYTES, Log, size_of
from comity.replica.logged.messages import (
    COMMAND,
    MEMBERS,
    NOOP,
    Entry,
    Message,
    Natural,
    flaw_of,
    flaw_of_snapshot,
)
from comity.replica.logged.options import KIB, MIB, MILLISECOND_NS, LogOptions
from comity.replica.logged.progress import PROBE, REPLICATE, SNAPSHOT, Progress, ProgressState
from comity.replica.logged.recovery import (
    Appended,
    Base,
    LogRecovery,
    base_record,
    entry_record,
    entry_records,
)
from comity.replica.logged.replicator import Replicator
from comity.replica.logged.snapshots import Arriving, IncomingSnapshot, Transfer

__all__ = [
    "COMMAND",
    "ENTRY_OVERHEAD_BYTES",
    "KIB",
    "LONG_AGO_NS",
    "MEMBERS",
    "MIB",
    "MILLISECOND_NS",
    "NOOP",
    "PROBE",
    "REPLICATE",
    "SNAPSHOT",
    "Appended",
    "Arriving",
    "Base",
    "DebugTrail",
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
    "Message",
    "Natural",
    "Progress",
    "ProgressState",
    "ReadIndexClient",
    "Replicator",
    "Transfer",
    "base_record",
    "entry_record",
    "entry_records",
    "flaw_of",
    "flaw_of_snapshot",
    "next_on_grid",
    "size_of",
]
