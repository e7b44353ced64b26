"""Mutants of expiry. The generated workload, the sweeps or the progress checks have to find them."""

from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any

from comity.node.groups.log.clock_stop import ClockStop
from comity.simulator.mutants.mutation import Mutant, always
from comity.store.engines.layout import EXPIRES_MS
from comity.store.machine.state_machine import StateMachine
from comity.store.scripts import effects
from comity.store.state.context import CommandContext

_put, _are_current = CommandContext.put, effects.are_current


def put_keeping_earlier_entry(self: CommandContext, key: bytes, data: Any, expires_ms: int = 0) -> None:
    """Leave a replica's expiry index as it was if the key's TTL grows."""
    old = self.cell(key) if type(self) is CommandContext else None
    _put(self, key, data, expires_ms)
    if old and 0 < old[EXPIRES_MS] < expires_ms:
        self.expiry.remove(expires_ms, key)
        self.expiry.add(old[EXPIRES_MS], key)


def fixed_quota(self: StateMachine, stamp_ms: int) -> int:
    """Ignore a backlog of expired keys."""
    return self.limits.replicated.reclaimed_per_entry


def are_current_at_commit(ctx: CommandContext, reads: Iterable[effects.Read], tried_ms: int) -> bool:
    """Take a key for missing if it has expired by the commit, although the writes run at `tried_ms`."""
    return _are_current(ctx, reads, ctx.now_ms)


MUTANTS = (
    Mutant(
        name="read-returns-due-key",
        wrong="A replica returns a key until its log has expired it",
        rule="Nothing is returned after its expiry time",
        replacements=((ClockStop, "may_find_expired", always(False)),),
        workload="sweeps",
    ),
    Mutant(
        name="eventual-read-returns-due-key",
        wrong="A read at the level eventual judges expiry by the log's time",
        rule="Nothing is returned after its expiry time",
        replacements=((StateMachine, "reading_at", always(nullcontext())),),
        workload="sweeps",
    ),
    Mutant(
        name="script-overlooks-brief-key",
        wrong="A script commits although a key that it found missing was created and has expired since",
        rule="A script's writes act on the data that it has read",
        replacements=((effects, "are_current", are_current_at_commit),),
        workload="sweeps",
    ),
    Mutant(
        name="extended-ttl-keeps-old-entry",
        wrong="A key whose TTL is extended keeps its old entry in the expiry index",
        rule="A key exists until its latest TTL ends",
        replacements=((CommandContext, "put", put_keeping_earlier_entry),),
        workload="generated",
    ),
    Mutant(
        name="expiry-has-fixed-quota",
        wrong="A log entry reclaims a fixed number of expired keys, however many it writes",
        rule="Clean-up keeps pace with the writes that cause it",
        replacements=(
            (StateMachine, "_reclaim_quota", fixed_quota),
            (StateMachine, "_reclaim_for_new_ttls", always(None)),
        ),
        workload="load",
        theme="expiry",
    ),
)
