"""A transaction or a script commits only if what it has read is unchanged."""

from typing import NamedTuple

import msgspec

from comity.store.machine.state_machine import StateMachine
from comity.store.scripts.effects import ANY_DELETION
from comity.store.state.key_versions import INDEX_BITS, INDEX_MASK, WATCHED
from comity_selftest.state_checks.images import cell_of, context_of


class Read(NamedTuple):
    """A read that a run has logged for validation; see `effects.Read`."""

    key: bytes
    version: int
    """That of the key, 0 if it was missing, and negative for a hash with expired fields."""
    last_deletion: int
    """A log index, or else a kind of read: `ANY_DELETION`, `WATCHED`, `LISTING` or a check of the format."""

    @property
    def is_of_key(self) -> bool:
        """Whether the run has read `key`. The other kinds give the fields other meanings."""
        return self.last_deletion >= 0 or self.last_deletion in (ANY_DELETION, WATCHED)

    def accepts(self, version: int) -> bool:
        """Return whether an existing key with this version counts as unchanged."""
        if self.version <= 0 or version == self.version:
            return True
        return self.last_deletion == WATCHED and _noticed(version) == _noticed(self.version)


_decode = msgspec.msgpack.Decoder(list[tuple[bytes, int, int]]).decode


def reads_of_keys(encoded: bytes) -> list[Read]:
    """Return the logged reads, apart from listings and the checks of the format."""
    return [read for read in map(Read._make, _decode(encoded)) if read.is_of_key]


def changed_key(machine: StateMachine, reads: list[Read]) -> bytes | None:
    """Return a key that has been written, has appeared or has vanished since it was read, if there is one."""
    now_ms = context_of(machine).now_ms
    for read in reads:
        value, version, expires_ms = cell_of(machine, read.key)
        exists = value is not None and not 0 < expires_ms <= now_ms
        if exists != bool(read.version) or not read.accepts(version):
            return read.key
    return None


def _noticed(version: int) -> int:
    """Return the index of the last write that WATCH notices."""
    return (version & INDEX_MASK) - (version >> INDEX_BITS)
