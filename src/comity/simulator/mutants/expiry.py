"""Mutants of the expiry index. The generated workload has to find them."""

from __future__ import annotations

from typing import Any

from comity.simulator.mutants.mutation import Mutant
from comity.store.state.context import CommandContext

_put = CommandContext.put


def put_keeping_earlier_entry(self: CommandContext, key: bytes, data: Any, expires_ms: int = 0) -> None:
    """Leave a replica's expiry index as it was if the key's TTL grows."""
    old = self.cell(key) if type(self) is CommandContext else None
    _put(self, key, data, expires_ms)
    if old and 0 < old[2] < expires_ms:
        self.expiry.remove(expires_ms, key)
        self.expiry.add(old[2], key)


MUTANTS = (
    Mutant(
        name="extended-ttl-keeps-old-entry",
        wrong="A key whose TTL is extended keeps its old entry in the expiry index",
        rule="A key exists until its latest TTL ends",
        replacements=((CommandContext, "put", put_keeping_earlier_entry),),
        generated=True,
    ),
)
