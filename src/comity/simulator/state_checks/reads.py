"""A transaction or a script commits only if what it has read is unchanged."""

from __future__ import annotations

import msgspec

from comity.simulator.state_checks.images import cell_of, context_of
from comity.store.machine.state_machine import StateMachine
from comity.store.scripts.effects import ANY_DELETION, Read
from comity.store.state.key_versions import INDEX_BITS, INDEX_MASK, WATCHED

_decode = msgspec.msgpack.Decoder(list[Read]).decode


def reads_of_keys(encoded: bytes) -> list[Read]:
    """Return the logged reads, apart from listings and the checks of the format."""
    return [read for read in _decode(encoded) if read[2] >= ANY_DELETION or read[2] == WATCHED]


def changed_key(machine: StateMachine, reads: list[Read]) -> bytes | None:
    """Return a key that has been written, has appeared or has vanished since it was read, if there is one."""
    now_ms = context_of(machine).now_ms
    for key, seen, manner in reads:
        value, version, expires_ms = cell_of(machine, key)
        if (value is not None and not 0 < expires_ms <= now_ms) != bool(seen):
            return key
        # A negative version stands for a hash with expired fields.
        if seen > 0 and version != seen and (manner != WATCHED or _noticed(version) != _noticed(seen)):
            return key
    return None


def _noticed(version: int) -> int:
    """Return the index of the last write that WATCH notices."""
    return (version & INDEX_MASK) - (version >> INDEX_BITS)
