"""The replicated state machine: commands, data, TTLs, deduplication, storage engines and snapshots.

`machine/` applies log entries. For keyspaces without a log, `leaderless/` and `crdt/` run the same commands
on one key at a time. A command is a handler in `commands/` or `types/` plus a table entry in the same module;
`command_table` collects the entries. A handler works on the keys in `state/`, which `persistence/` writes to
one of the `engines/`. docs/contributing/source-guide.md lists the layers, and `make lint` checks them.

Commands must be deterministic, so that replicas agree: a command may depend only on the state, its arguments
and the timestamp of its log entry. `limits` bounds the state, and `engines.layout` defines its storage.
"""

from comity.store.errors import CommandError, EngineError, SnapshotError, StateError, StoreError
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.payloads.batches import Answer, encode_batch, encode_proposal

__all__ = [
    "Answer",
    "CommandError",
    "EngineError",
    "ReplicatedLimits",
    "SnapshotError",
    "StateError",
    "StoreError",
    "StoreLimits",
    "encode_batch",
    "encode_proposal",
]
