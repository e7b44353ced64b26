"""The replicated state machine: commands, data, TTLs, deduplication, storage engines and snapshots.

`machine/` applies log entries. For keyspaces without a log, `leaderless/` and `crdt/` run the same commands
on one key at a time. A command is a handler in `commands/` or `types/` plus a table entry in the same module;
`command_table` collects the entries. A handler works on the keys in `state/`, which `persistence/` writes to
one of the `engines/`. The layers follow from the top down, and `make lint` checks them. Modules in one row
are independent of each other, except in that of the command table.

    machine/, introspection/, work_commands     the log; `COMMAND` replies; the commands that take a job
    leaderless/                                 keyspaces that have no log
    crdt/                                       how commands merge in `gossip` keyspaces
    command_table, execution, commands/, scripts/   the table, its dispatch, generic commands, and Lua
    search/, bulk/                              searches and their indexes; loading blocks of records
    types/                                      one package for each data type
    command, rdb/, persistence/                 a table entry; Redis's serialization; flushes and snapshots
    state/, script_forms                        one group's keys in memory; what an entry declares for scripts
    values/, sessions/, feed/                   B-trees; the sessions of `CLIENT ONCE`; the change feed
    engines/, payloads/, compat/                storage engines; log payloads; Redis's arguments and replies
    errors, limits
    cache_pool, old_formats                     one size limit for all caches; the gates of old log entries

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
