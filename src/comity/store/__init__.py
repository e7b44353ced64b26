"""The replicated state machine: commands, data, TTLs, deduplication, storage engines and snapshots.

`state_machine.StateMachine` applies log entries. For leaderless keyspaces, `registers` and `crdt` run the
same commands on one key at a time, and `keyed_store` holds the results. A command is a handler in `commands/`
or `types/` plus a table entry in the same module; `command_table` collects the entries. `engines/` store
bytes on disk or in memory.

Commands must be deterministic, so that replicas agree: a command may depend only on the state, its arguments
and the timestamp of its log entry. `limits` bounds the state, and `layout` defines how it is stored.
"""

from comity.store.errors import CommandError, EngineError, SnapshotError, StateError, StoreError
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import Answer, encode_batch, encode_proposal

__all__ = [
    "Answer",
    "CommandError",
    "EngineError",
    "ReplicatedLimits",
    "SnapshotError",
    "StateError",
    "StateMachine",
    "StoreError",
    "StoreLimits",
    "encode_batch",
    "encode_proposal",
]
