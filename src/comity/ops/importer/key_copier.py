"""Copies batches of keys from a running source, skipping those that are unchanged since their copy."""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Protocol

import redis
from xxhash import xxh3_128, xxh3_128_digest

from comity.ops.importer.hash_order import in_hash_order
from comity.ops.importer.sizes import MAX_REPLY_BYTES, ValueSizes
from comity.ops.transfer.connection import Command, is_error, is_unknown_command
from comity.ops.transfer.ledger import Copied, CopyLedger
from comity.ops.transfer.server_reader import ServerReader
from comity.ops.transfer.servers import Address, SourceServers
from comity.ops.transfer.target import MAX_RESTORE_BYTES
from comity.store.rdb.files import ReportLoss
from comity.store.types.data_type import PAGE_ELEMENTS, DataType, SourceReader, UnsupportedValueError
from comity.store.types.registry import TYPE_BY_NAME

PORTABLE_RDB_TYPES = frozenset({0, 1, 2, 3, 4, 5, *range(10, 22)})
"""The encodings that Redis and Valkey share. Later numbers mean different things in each."""
LOSSY_RDB_TYPE = 4
"""The type in which a released comity dumps a hash without its field TTLs."""
TYPE_ALIASES = {"bitmap": "string"}
"""The types that other servers tell apart, although the same commands read them."""
EXPIRY_TOLERANCE_MS = 2000
"""Two expiry times that were computed from PTTL replies count as equal if they differ by less than this."""


class KeySink(Protocol):
    """Receives the keys of a running source. See `Target`."""

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Replace a key with a DUMP payload."""

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]) -> None:
        """Replace a key with the value that the commands build."""

    def delete(self, database: int, key: bytes) -> None:
        """Delete a key."""

    def reject(self, database: int, key: bytes, reason: str) -> None:
        """Report a key that cannot be imported."""


@dataclass
class SourceFeatures:
    """The commands that the source has not yet been found to lack."""

    dump: bool = True
    """Whether to try DUMP."""
    expire_time: bool = True
    """Whether to try PEXPIRETIME. Otherwise, expiry times are computed from PTTL."""
    member_ttls: bool = True
    """Whether to ask with SPTTL for the TTLs of a set's members."""


@dataclass
class KeyCopier(ServerReader):
    """Copies one batch of keys of one database, from the master at `address`."""

    servers: SourceServers
    features: SourceFeatures
    ledger: CopyLedger
    target: KeySink
    address: Address
    database: int
    scan: int
    """The number of the latest scan of all keys."""
    report_loss: ReportLoss
    changes: int = 0
    """The number of keys copied, rejected or deleted so far, not counting those deleted for having
    expired.
    """
    _before: dict[bytes, Copied] = field(default_factory=dict)
    """The ledger's entries for the batch's keys, from before this copy."""
    _expiry: dict[bytes, int] = field(default_factory=dict)
    """Each existing key's expiry time in Unix milliseconds, or 0 for none."""
    _prefetched: dict[Command, Any] = field(default_factory=dict)
    """The replies that `_prefetch` has read ahead, by command."""
    _encodings: dict[bytes, int] = field(default_factory=dict)
    """The RDB type of each key whose DUMP payload is not portable."""
    _sizes: ValueSizes = field(init=False)

    def copy(self, keys: list[bytes], *, once_per_scan: bool) -> int:
        """Copy or delete the keys that have changed, and return their number.

        `once_per_scan` skips the keys that the current scan has already read.
        """
        self._before = self.ledger.look_up(self.database, keys)
        if once_per_scan:  # SCAN may return a key several times.
            keys = [key for key in keys if key not in self._before or self._before[key].scan < self.scan]
        keys = self._read_expiry(keys)
        self._sizes = ValueSizes(self._replies, keys)
        for flight in self._sizes.flights(keys):
            is_dumped = self.features.dump and self._sizes.fits_in_reply(flight[0])  # A large key is alone.
            if left := self._copy_dumps(flight) if is_dumped else flight:
                self._copy_with_commands(left)
        return self.changes

    def _read_expiry(self, keys: list[bytes]) -> list[bytes]:
        """Read the expiry times, and return the keys that exist."""
        name = b"PEXPIRETIME" if self.features.expire_time else b"PTTL"
        base_ms = 0 if self.features.expire_time else self.now_ms()
        replies = list(self._replies([(name, key) for key in keys]))
        if self.features.expire_time and replies and all(map(is_error, replies)):
            self.features.expire_time = False
            return self._read_expiry(keys)
        for key, reply in zip(keys, replies, strict=True):
            if is_error(reply):
                self._reject(key, f"the source did not return its TTL: {reply}")
            elif reply == -2:
                self._delete(key)
            else:
                self._expiry[key] = base_ms + reply if reply >= 0 else 0
        return list(self._expiry)

    def _copy_dumps(self, keys: list[bytes]) -> list[bytes]:
        """Copy the keys for which DUMP gives a complete and portable value, and return the others."""
        left = []
        for key, dump in zip(keys, self._replies([(b"DUMP", key) for key in keys]), strict=True):
            if dump is None:
                self._delete(key)
            elif is_error(dump) or not dump:
                self.features.dump = self.features.dump and not is_unknown_command(dump)
                left.append(key)
            elif not self._is_usable(dump):
                if dump[0] not in PORTABLE_RDB_TYPES:
                    self._encodings[key] = dump[0]
                left.append(key)
            elif self._has_changed(key, fingerprint := xxh3_128_digest(dump)):
                self.target.put_dump(self.database, key, self._expiry[key], dump)
                self._record(key, fingerprint)
        return left

    def _is_usable(self, dump: bytes) -> bool:
        """Return whether a DUMP payload is complete, portable and small enough for RESTORE."""
        if self.servers.is_comity and dump[0] == LOSSY_RDB_TYPE:
            return False
        return dump[0] in PORTABLE_RDB_TYPES and len(dump) <= MAX_RESTORE_BYTES

    def _copy_with_commands(self, keys: list[bytes]) -> None:
        """Copy keys by reading them with the commands of their types, instead of DUMP."""
        strings, readers, loss_checks = [], {}, {}
        for key, reply in zip(keys, list(self._replies([(b"TYPE", key) for key in keys])), strict=True):
            if is_error(reply):
                self._reject(key, f"the source did not return its type: {reply}")
            elif reply == b"none":
                self._delete(key)
            elif (data_type := _type_named(reply.decode())) and data_type.kind is None:
                strings.append(key)
            elif key in self._encodings and data_type and data_type.copying.has_fixed_encodings:
                encoding = f"its encoding (RDB type {self._encodings[key]}) is unknown"
                self._reject(key, f"{encoding}, and may hold more than members, such as their TTLs")
            elif data_type and data_type.source_reader:
                readers[key] = data_type.source_reader
                loss_checks[key] = data_type.copying.source_loss
            else:
                self._reject(key, f"comity does not have the type {reply.decode()}")
        self._copy_strings(strings)
        self._prefetch(readers)
        for key, find_loss in loss_checks.items():
            if find_loss and (loss := find_loss(self, key)):
                self.report_loss(self.database, key, loss)
        for key, reader in readers.items():
            try:
                self._copy_collection(key, reader)
            except redis.ResponseError as error:
                self._reject(key, f"the source did not return its value: {error}")
            except UnsupportedValueError as error:
                self._reject(key, str(error))
            except (LookupError, TypeError, ValueError) as error:
                self._reject(key, f"the source's reply has an unexpected form: {error!r}")

    def _copy_strings(self, keys: list[bytes]) -> None:
        if all(map(self._sizes.fits_in_reply, keys)):
            values = self._replies([(b"GET", key) for key in keys])
        else:
            values = map(self._read_long_string, keys)
        for key, value in zip(keys, values, strict=True):
            if value is None:
                self._delete(key)
            elif is_error(value):
                self._reject(key, f"the source did not return its value: {value}")
            elif self._has_changed(key, fingerprint := xxh3_128_digest(value, seed=1)):
                self.target.put_commands(self.database, key, self._expiry[key], [(b"SET", key, value)])
                self._record(key, fingerprint)

    def _read_long_string(self, key: bytes) -> Any:
        """Return what GET would, by reading parts. A later pass finds a change between them."""
        parts = []
        for start in count(0, MAX_REPLY_BYTES):
            command = b"GETRANGE", key, b"%d" % start, b"%d" % (start + MAX_REPLY_BYTES - 1)
            if is_error(part := self.servers.call(self.address, self.database, command)):
                return part
            parts.append(part or b"")
            if len(parts[-1]) < MAX_REPLY_BYTES:
                break
        return b"".join(parts) or self.servers.call(self.address, self.database, (b"GET", key))

    def _prefetch(self, readers: dict[bytes, SourceReader]) -> None:
        """Pipeline the first reads of the keys, then the reads that follow from their replies, and so on."""
        self._prefetched = {}
        replies: dict[bytes, list[Any]] = {
            key: [] for key in readers if self.page_elements(key) == PAGE_ELEMENTS
        }
        while reads := {key: read for key in replies if (read := readers[key].read_ahead(key, replies[key]))}:
            self._prefetched |= zip(reads.values(), self._replies([*reads.values()]), strict=True)
            answered = ((key, self._prefetched[read]) for key, read in reads.items())
            replies = {key: [*replies[key], reply] for key, reply in answered if not is_error(reply)}

    def _copy_collection(self, key: bytes, reader: SourceReader) -> None:
        if key in self._before:  # Read it once without writing: most keys have not changed.
            digest = xxh3_128()
            for _ in _hashed(self._commands(key, reader), digest):
                pass
            if not self._has_changed(key, digest.digest()):
                return
        # If the source fails halfway, the next pass must not take the partial value for a copy.
        self.ledger.record(self.database, key, Copied(b"", 0, self.scan))
        digest = xxh3_128()
        commands = _hashed(self._commands(key, reader), digest)
        self.target.put_commands(self.database, key, self._expiry[key], in_hash_order(commands))
        for _ in commands:  # The target stops reading a value that it rejects.
            pass
        self._record(key, digest.digest())

    def _commands(self, key: bytes, reader: SourceReader) -> Iterator[Command]:
        """Yield the commands that create a collection. Raise `UnsupportedValueError` for a member's TTL."""
        for command in reader.commands(self, key):
            if command[0] == b"SADD" and self.features.member_ttls and not self.servers.is_comity:
                ttls = self.call_if_known(
                    (b"SPTTL", key, b"MEMBERS", b"%d" % (len(command) - 2), *command[2:])
                )
                self.features.member_ttls = ttls is not None
                if any(each >= 0 for each in ttls or ()):
                    raise UnsupportedValueError("the set's members have TTLs, which are not supported")
            yield command

    def _replies(self, commands: Sequence[Command]) -> Iterator[Any]:
        return self.servers.replies(self.address, self.database, commands)

    def _reply_to(self, command: Command) -> Any:
        if command in self._prefetched:
            return self._prefetched[command]
        return self.servers.call(self.address, self.database, command)

    def page_elements(self, key: bytes) -> int:
        """See `Source`."""
        return self._sizes.page_elements(key)

    def _has_changed(self, key: bytes, fingerprint: bytes) -> bool:
        """Return whether a key differs from its last copy. If not, mark it as read by this scan."""
        before, tolerance_ms = self._before.get(key), 1 if self.features.expire_time else EXPIRY_TOLERANCE_MS
        if before is None or before.fingerprint != fingerprint:
            return True
        if abs(before.expires_ms - self._expiry[key]) >= tolerance_ms:
            return True
        self.ledger.record(self.database, key, before._replace(scan=self.scan))
        return False

    def _record(self, key: bytes, fingerprint: bytes) -> None:
        """Count a change, and record the key's new state in the ledger."""
        self.changes += 1
        self.ledger.record(self.database, key, Copied(fingerprint, self._expiry[key], self.scan))

    def _reject(self, key: bytes, reason: str) -> None:
        """Report a key as rejected, unless it was last rejected for the same reason."""
        self._expiry[key], fingerprint = 0, xxh3_128_digest(reason.encode())
        if self._has_changed(key, fingerprint):
            self.target.reject(self.database, key, reason)
            self._record(key, fingerprint)
        del self._expiry[key]

    def _delete(self, key: bytes) -> None:
        """Delete a key that the source no longer has from the destination, if the ledger has an
        entry for it.
        """
        if (before := self._before.get(key)) is not None:
            self.target.delete(self.database, key)
            self.ledger.remove(self.database, key)
            self.changes += not 0 < before.expires_ms <= time.time() * 1000  # Expiry is not a write.


def _type_named(name: str) -> DataType | None:
    return TYPE_BY_NAME.get(TYPE_ALIASES.get(name, name))


def _hashed(commands: Iterable[Command], digest: xxh3_128) -> Iterator[Command]:
    """Yield the commands while adding them to a digest."""
    for command in commands:
        stable = command[:-2] if command[0] == b"XCLAIM" else command  # Its TIME depends on the read.
        digest.update(b"".join([b"%d:%b" % (len(arg), arg) for arg in stable]))
        yield command
