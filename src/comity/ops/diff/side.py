"""One of the two servers of a comparison. It is read as an import reads its source, but without DUMP."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import count
from typing import Any, NamedTuple

from xxhash import xxh3_128

from comity.ops.importer import comity_source
from comity.ops.importer.key_copier import KeyCopier, SourceFeatures
from comity.ops.importer.scanner import SourceScanner
from comity.ops.importer.sizes import FLIGHT_BYTES
from comity.ops.transfer.connection import Command, is_error, is_unknown_command
from comity.ops.transfer.ledger import CopyLedger
from comity.ops.transfer.servers import Address, SourceServers
from comity.store.compat.glob import matcher
from comity.store.state.probe_keys import is_probe_key
from comity.store.types.digests import StringDigest
from comity.store.types.registry import digest_of


class Reading(NamedTuple):
    """What one read of a key has found."""

    value: int | None = None
    """The digest of the value, or None if the key does not exist or was not read."""
    field_times: int = 0
    """The digest of the expiry times of a hash's fields."""
    expires_ms: int = 0
    failure: str = ""
    """Why the key could not be read."""


MISSING = Reading()
Digest = Callable[[Iterable[Command]], tuple[int, int]]


def digests(commands: Iterable[Command]) -> tuple[int, int]:
    """Return the digests of a value and of its fields' expiry times. Servers may differ in the details."""
    found = digest_of(commands)
    return (found.value, found.field_times) if found else (0, 0)


class Side:
    """Lists and reads the keys that match a pattern."""

    def __init__(self, name: str, servers: SourceServers, match: bytes) -> None:
        self.name, self.servers, self._match, self._matches = name, servers, match, matcher(match)
        self._features = SourceFeatures(dump=False)
        self.scanner = SourceScanner(servers, _Readings(digests), self._wants)
        self.databases: set[int] = set()
        """The databases that had keys at the last `refresh`. Selecting another one could fail."""

    def refresh(self) -> None:
        """Find the masters, and the databases that have keys."""
        self.servers.discover()
        self.databases = set(self.servers.databases())

    def may_have(self, database: int) -> bool:
        """Return whether a database may have keys."""
        return database in self.databases or bool(self.servers.unlisted_databases)

    def keys(self, database: int) -> Iterator[list[bytes]]:
        """Yield the keys in batches, some perhaps twice."""
        servers = self.servers
        if not self.may_have(database):
            return
        scans = [(master, self._match) for master in servers.masters]
        if servers.is_comity:
            scans += comity_source.keyspace_scans(servers, database, self._match)
        for address, pattern in scans:
            yield from self.scanner.scan_keys(address, database, pattern)

    def read(self, database: int, keys: list[bytes], digest: Digest = digests) -> dict[bytes, Reading]:
        """Read keys of any size. `digest` gets the commands that would create each value."""
        readings = _Readings(digest)
        for address, owned in self._by_master(database, keys):
            with closing(CopyLedger()) as ledger:
                reader = _KeyReader(
                    self.servers, self._features, ledger, readings, address, database, 0, lambda *_: None
                )
                reader.copy(owned, once_per_scan=False)
        return {key: readings.found.get(key, MISSING) for key in keys}

    def existing(self, database: int, keys: list[bytes]) -> set[bytes]:
        """Return those of the keys that are known to exist."""
        found = set()
        for address, owned in self._by_master(database, keys):
            replies = self.servers.replies(address, database, [(b"EXISTS", key) for key in owned])
            found |= {key for key, reply in zip(owned, replies, strict=True) if reply == 1}
        return found

    def type_of(self, database: int, key: bytes) -> str:
        """Return the name of a key's type."""
        reply = self.servers.call(self.servers.owner(key), database, (b"TYPE", key))
        return reply.decode() if isinstance(reply, bytes) else "unknown type"

    def field_times(self, database: int, key: bytes, fields: Command) -> list[int]:
        """Return the expiry times of some fields of a hash, with 0 for none. Raise an error reply."""
        command = b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(fields), *fields
        reply = self.servers.call(self.servers.owner(key), database, command)
        if is_unknown_command(reply):
            return [0] * len(fields)
        if is_error(reply):
            raise reply
        return [{-1: 0, -2: int(time.time() * 1000)}.get(at_ms, at_ms) for at_ms in reply]

    def close(self) -> None:
        """Disconnect."""
        self.scanner.close()
        self.servers.close()

    def _wants(self, database: int, key: bytes) -> bool:
        is_probe = is_probe_key(key) or comity_source.RELEASED_PROBE_KEY.fullmatch(key)
        return bool(self._matches(key)) and not is_probe

    def _by_master(self, database: int, keys: list[bytes]) -> Iterable[tuple[Address, list[bytes]]]:
        owned = defaultdict(list)
        for key in keys if self.may_have(database) else ():
            owned[self.servers.owner(key)].append(key)
        return owned.items()


class _KeyReader(KeyCopier):
    """Never holds a long string."""

    def _read_long_string(self, key: bytes) -> Any:
        digest = xxh3_128()
        for start in count(0, FLIGHT_BYTES):
            command = b"GETRANGE", key, b"%d" % start, b"%d" % (start + FLIGHT_BYTES - 1)
            if is_error(part := self.servers.call(self.address, self.database, command)):
                return part
            digest.update(part or b"")
            if len(part or b"") < FLIGHT_BYTES:
                break
        return StringDigest(digest.digest())


class _Readings:
    """A `KeySink` that keeps only digests."""

    def __init__(self, digest: Digest) -> None:
        self._digest = digest
        self.found: dict[bytes, Reading] = {}

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        raise AssertionError("a comparison does not use DUMP")

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]) -> None:
        self.found[key] = Reading(*self._digest(commands), expires_ms)

    def delete(self, database: int, key: bytes) -> None:
        self.found.pop(key, None)

    def reject(self, database: int, key: bytes, reason: str) -> None:
        self.found[key] = Reading(failure=reason.replace("the source", "the server"))
