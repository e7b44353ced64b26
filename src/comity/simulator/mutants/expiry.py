"""Mutants of expiry. The generated workload or the progress checks have to find them."""

from __future__ import annotations

from typing import Any

from comity.simulator.mutants.mutation import Mutant, always
from comity.store.engines.layout import EXPIRES_MS
from comity.store.machine.state_machine import StateMachine
from comity.store.state.context import CommandContext

_put = CommandContext.put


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


MUTANTS = (
    Mutant(
        name="extended-ttl-keeps-old-entry",
        wrong="A key whose TTL is extended keeps its old entry in the expiry index",
        rule="A key exists until its latest TTL ends",
        replacements=((CommandContext, "put", put_keeping_earlier_entry),),
        generated=True,
    ),
    Mutant(
        name="expiry-has-fixed-quota",
        wrong="A log entry reclaims a fixed number of expired keys, however many it writes",
        rule="Clean-up keeps pace with the writes that cause it",
        replacements=(
            (StateMachine, "_reclaim_quota", fixed_quota),
            (StateMachine, "_reclaim_for_new_ttls", always(None)),
        ),
        load="expiry",
    ),
)
