"""Command semantics for leaderless keyspaces: their size limits, and how commands become payloads."""

from collections.abc import Callable, Mapping, Sequence

from comity.formats.versions import SUPPORTED
from comity.store.command_table import find
from comity.store.crdt.cell import MAX_LATTICE_BYTES, TOO_LARGE_FOR_LATTICES
from comity.store.crdt.paged import PAGED, header_of
from comity.store.crdt.semantics import CrdtSemantics
from comity.store.crdt.semantics import Payload as LatticePayload
from comity.store.crdt.semantics import payload_of as lattice_payload_of
from comity.store.leaderless.registers import (
    MAX_REGISTER_BYTES,
    TOO_LARGE,
    Payload,
    Registers,
    first_deadline,
    padded_length,
    payload_of,
    type_of,
)
from comity.store.limits import ENCODING_LIMITS
from comity.store.values.logged_rows import LoggedRows

MAX_KEY_BYTES = 4096
"""The longest key that a client can create in a leaderless keyspace. Format 1 had no such limit, so longer
keys may exist.
"""

KEY_TOO_LONG = (
    b"-ERR the key exceeds %d bytes, the limit in a leaderless keyspace; use a raft, chain or "
    b"primary-backup keyspace\r\n" % MAX_KEY_BYTES
)


class Semantics:
    """A common interface to the two ways in which leaderless keyspaces run commands: on registers, or on
    CRDTs.

    `kind` is "register" or "lattice" (CRDT). The matching `Registers` or `CrdtSemantics` object is passed to
    the protocol core. `cluster_format` returns the active cluster format version.
    """

    def __init__(
        self,
        kind: str,
        cluster_format: Callable[[], int] = lambda: SUPPORTED.newest,
        encodings: Mapping[str, int] = ENCODING_LIMITS,
        rows: LoggedRows | None = None,
    ) -> None:
        self.kind = kind
        self.implementation: Registers | CrdtSemantics = (
            Registers(cluster_format, encodings)
            if kind == "register"
            else CrdtSemantics(cluster_format, encodings, rows)
        )
        register = kind == "register"
        self.first_deadline: Callable[[bytes], int] = (
            self.implementation.deadline if isinstance(self.implementation, CrdtSemantics) else first_deadline
        )
        """Returns the earliest expiry time of a value or its hash fields, or 0 for never."""
        self._max_bytes = MAX_REGISTER_BYTES if register else MAX_LATTICE_BYTES
        self._too_large = TOO_LARGE if register else TOO_LARGE_FOR_LATTICES

    def payload(self, protocol: int, commands: list[list[bytes]], key: bytes) -> Payload | LatticePayload:
        """Pack commands on one key into an operation for the protocol core. `protocol` is the client's RESP
        version.
        """
        if self.kind == "lattice":
            return lattice_payload_of(protocol, commands)
        return payload_of(protocol, commands, key)

    def size_limit_error(
        self, args: Sequence[bytes], keys: Sequence[bytes], exempt: Callable[[bytes], bool]
    ) -> bytes | None:
        """Return the error for a command that would store too large a value or create too long a key, or
        None.

        Commands that only read, expire or delete are never rejected for a key. `exempt` returns True for an
        overlong key that may be written nevertheless.
        """
        longest = max(map(len, args))
        if longest > self._max_bytes:
            named = set(keys)
            if any(len(word) > self._max_bytes and word not in named for word in args):
                return self._too_large
        if padded_length(args) > self._max_bytes:
            return self._too_large
        if longest > MAX_KEY_BYTES:
            command = find(args[0])
            stores = command is not None and "denyoom" in command.flags
            if stores and any(len(key) > MAX_KEY_BYTES and not exempt(key) for key in keys):
                return KEY_TOO_LONG
        return None

    def paged_bytes(self, value: bytes, elements: int = 0) -> int:
        """Return the size of a value's elements outside its record, or a bound for that many `elements`."""
        if value[:1] != PAGED or self.kind != "lattice":
            return 0
        header = header_of(value)
        return min(header.live_bytes, elements * header.largest_bytes) if elements else header.live_bytes

    def comparable(self, value: bytes) -> bytes:
        """Return a value in a form that does not depend on how this replica stores it."""
        return self.implementation.unpaged(value) if isinstance(self.implementation, CrdtSemantics) else value

    def exists(self, value: bytes, now_ms: int) -> bool:
        """Return True if a key with this stored value is visible to clients at `now_ms`."""
        type_name, expires_ms = self.describe(value)
        return bool(type_name) and not 0 < expires_ms <= now_ms

    def describe(self, value: bytes) -> tuple[bytes, int]:
        """Return a value's type (empty if clients see no key) and when all of it expires (0 for never)."""
        if isinstance(self.implementation, CrdtSemantics):
            return self.implementation.type_name(value), self.implementation.deadline(value)
        return type_of(value), self.implementation.expiry(value)[1] if first_deadline(value) else 0

    def read(self, commands: list[list[bytes]], key: bytes, value: bytes | None) -> bytes:
        """Return the reply of read-only commands on `value`, ignoring expiry."""
        if isinstance(self.implementation, CrdtSemantics):
            return self.implementation.read(lattice_payload_of(2, commands), value, 0)
        return self.implementation.change(payload_of(2, commands, key), value, 0)[1]
