"""The replicated state machine: commands, data, time to live, exactly once, engines, snapshots.

`machine.StateMachine` applies the entries of a log; `registers` and `lattices` carry the same commands out
on single registers, and `cells` keeps these. A command is a function in `commands/` and its entry below it;
`table` collects the entries, and the node, the COMMAND replies and the reference read them there.
`engines/` keep bytes on disk or in memory.

What a command does may depend on the state, its arguments and the time stamped into the log, and on nothing
else: every replica must come to the same. What the state may grow to is in `limits`, its layout in
`layout`.
"""

from comity.store.batches import Answer, encode_batch, encode_proposal
from comity.store.errors import CommandError, EngineError, SnapshotError, StateError, StoreError
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.state_machine import StateMachine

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
