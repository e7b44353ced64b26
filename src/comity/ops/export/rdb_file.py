"""Encodes the data of a recovery point as an RDB file, in parts of bounded size."""

import gzip
import secrets
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from comity.keyspaces import databases, indexes
from comity.ops.export.snapshot import Snapshot
from comity.store.engines.layout import VALUE
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.files import AUX, DATABASE, END, FUNCTIONS
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import may_be_ambiguous
from comity.store.rdb.writing import length, string
from comity.store.scripts.libraries import uses_server_global
from comity.store.types.data_type import DataType
from comity.store.types.registry import TYPES, key_pieces, type_of
from comity.store.values.field_ttl import last_expiry_ms
from comity.system.files import replacing
from comity.version import __version__

GZIP_LEVEL = 6
"""The default of the gzip program. Python's default, 9, is much slower and saves little."""
COMMON_HEADER = b"REDIS0011"
"""The newest RDB version that both Redis and Valkey load. It cannot express hash field TTLs."""
REDIS_HEADER, VALKEY_HEADER = b"REDIS0012", b"VALKEY080"
"""The headers of files with hash field TTLs."""
PART_BYTES = 1 << 20

_MODULE_TYPES = {each for each in TYPES if any(rdb_type.module for rdb_type in each.rdb_codecs)}
_ONLY_AS_LISTPACKS = 21
"""The one RDB type that comity writes and that has no form without listpacks."""
_TYPES_WITH_LISTPACKS = {
    each for each in TYPES if any(rdb_type.number == _ONLY_AS_LISTPACKS for rdb_type in each.rdb_codecs)
}


class RdbFile:
    """The RDB file of a snapshot. Each call of `parts` yields the same bytes.

    The file is specific to `flavor` only if the data has hash field TTLs, or `warnings` says so. Keys that
    were due to expire but still existed are written with their expiry times, and hash fields expire by the
    snapshot's own clock. Thus the clock of this machine decides nothing.
    """

    def __init__(self, snapshot: Snapshot, flavor: Flavor, *, functions_only: bool = False) -> None:
        self._image, self._at_ms, self._flavor = snapshot.image, snapshot.at_ms, flavor
        shard_maps, machines = {} if functions_only else self._image.shard_maps, self._image.machines
        self._stores = [name for name in shard_maps if name in self._image.stores]
        self._keyspaces = [name for name in shard_maps if name not in self._stores]
        groups = {number for name in self._keyspaces for number in shard_maps[name].groups} & machines.keys()
        self.has_field_ttls = any(machines[each].context.field_expiry.first() is not None for each in groups)
        self.keys_by_database: Counter[int] = Counter()
        """The number of keys in each database that the latest call of `parts` has encoded."""
        self._module_types: set[DataType] = set()
        """The encoded types that Redis can load only with a module."""
        self._ambiguous_stream: bytes | None = None
        """The key of an encoded stream that only old servers, or only new ones, can read."""

    def warnings(self) -> list[str]:
        """Return the reasons for which a server may not load what `parts` has encoded, and what it lacks."""
        found = [
            f"the file has {each.plural}; Redis and Valkey reject the whole file, but comity imports it"
            if each.copying.is_only_in_comity
            else f"the file has {each.plural}; a server without their Redis module rejects the whole file"
            for each in sorted(self._module_types, key=lambda each: each.plural)
        ]
        found += [
            f"the function library {name} uses Valkey's Lua variable `server`, so Redis rejects the whole "
            "file or fails in the function; use `redis` instead, load the library again, and export again"
            for name, code in self._image.catalogue.libraries.items()
            if not self._flavor.is_valkey and uses_server_global(code)
        ]
        found += [
            f"the file omits the search index {repr(definition.name[:100])[1:]}; repeat its FT.CREATE"
            for home, definition in indexes.all_indexes(self._image.catalogue)
            if home in self._keyspaces
        ]
        found += [
            f"the file holds only Redis's keys, not the etcd store in keyspace '{name}'; a backup has both"
            for name in self._stores
        ]
        if self._ambiguous_stream is not None:
            name, version = ("Valkey", "9.1") if self._flavor.is_valkey else ("Redis", "8.8")
            is_old = self._flavor.is_old
            others, prefix = (f"{version} and later", "") if is_old else (f"before {version}", "old-")
            found.append(
                f"the stream {repr(self._ambiguous_stream[:100])[1:]} has a value whose encoding differs "
                f"between versions, and would crash {name} {others}; for those, use "
                f"`comity export --flavor {prefix}{name.lower()}`"
            )
        return found

    def parts(self) -> Iterator[bytes]:
        """Yield the file in parts of about `PART_BYTES`."""
        checksum, pending = 0, bytearray()
        for piece in self._pieces():
            pending += piece
            while len(pending) >= PART_BYTES:
                part = bytes(pending[:PART_BYTES])
                del pending[:PART_BYTES]
                checksum = crc64(part, checksum)
                yield part
        part = bytes(pending)
        yield part + crc64(part, checksum).to_bytes(8, "little")

    def save(self, path: Path, *, gzipped: bool = False) -> None:
        """Replace a file atomically and durably. Only its owner can read a new one. Raises `OSError`."""
        draft_name = f".comity-export-{secrets.token_hex(4)}"
        with replacing(path, for_directory_owner=False, draft_name=draft_name) as file:
            if gzipped:
                with gzip.GzipFile("", "wb", GZIP_LEVEL, file) as compressed:
                    compressed.writelines(self.parts())
            else:
                file.writelines(self.parts())

    def _pieces(self) -> Iterator[bytes]:
        """Yield the file without its checksum, in pieces of any size, and count its keys."""
        image, counts = self._image, self.keys_by_database
        counts.clear()
        self._ambiguous_stream = None
        own_header = VALKEY_HEADER if self._flavor.is_valkey else REDIS_HEADER
        yield own_header if self.has_field_ttls else COMMON_HEADER
        yield bytes((AUX,)) + string(b"comity-ver") + string(__version__.encode())
        yield bytes((AUX,)) + string(b"ctime") + string(b"%d" % (self._at_ms // 1000))
        for code in image.catalogue.libraries.values():
            yield bytes((FUNCTIONS,)) + string(code)
        pending = bytearray()
        for database, keyspace in sorted(
            (databases.database_of(image.catalogue, name), name) for name in self._keyspaces
        ):
            count, flavor = counts[database], self._flavor
            for machine, key, cell in image.cells(keyspace):
                value, context, has_listpacks = cell[VALUE], machine.context, False
                if value.__class__ is not bytes:
                    if value.kind.has_field_ttls and 0 < last_expiry_ms(value) <= context.now_ms:
                        continue
                    if (data_type := type_of(value)) in _MODULE_TYPES:
                        self._module_types.add(data_type)
                    has_listpacks = data_type in _TYPES_WITH_LISTPACKS
                if not count:
                    pending += bytes((DATABASE,)) + length(database)
                count += 1
                for piece in key_pieces(context, key, cell, flavor):
                    if has_listpacks and may_be_ambiguous(piece):
                        self._ambiguous_stream = key
                    pending += piece
                    if len(pending) >= PART_BYTES:
                        yield bytes(pending)
                        pending.clear()
            if count:
                counts[database] = count
        yield bytes(pending)
        yield bytes((END,))
