"""Emulates OBJECT ENCODING: names the encoding that Redis would use. Storage here does not depend on it."""

from __future__ import annotations

from typing import Any

from comity.store.compat.arguments import integer
from comity.store.errors import CommandError
from comity.store.values.value import HASH, LIST, SET, SORTED_SET, Value

HASH_BYTES = 8
"""The length of the hash that precedes each member in a tree key."""

LIMITS = {
    b"hash-max-listpack-entries": 128,
    b"hash-max-listpack-value": 64,
    b"list-max-listpack-size": -2,
    b"set-max-intset-entries": 512,
    b"set-max-listpack-entries": 128,
    b"set-max-listpack-value": 64,
    b"zset-max-listpack-entries": 128,
    b"zset-max-listpack-value": 64,
}
"""Redis settings (CONFIG SET) that affect only the reported encoding names."""

MAX_ENCODING_LIMIT = 1 << 17
"""The upper bound on these settings, which limits the elements scanned to name an encoding."""

IGNORED_SETTINGS = {
    b"active-expire-effort": b"1",
    b"activerehashing": b"yes",
    b"hll-sparse-max-bytes": b"3000",
    b"lazyfree-lazy-expire": b"yes",
    b"lazyfree-lazy-server-del": b"yes",
    b"lazyfree-lazy-user-del": b"yes",
    b"list-compress-depth": b"0",
    b"loglevel": b"notice",
    b"maxmemory-samples": b"5",
    b"rdb-key-save-delay": b"0",
    b"save": b"",
    b"stream-node-max-bytes": b"4096",
    b"stream-node-max-entries": b"100",
}
"""Redis settings that are accepted for compatibility and have no effect."""

MAX_EMBSTR_BYTES = 44
"""The length of the longest string that Redis reports as `embstr`."""
LISTPACK_BYTES_BY_SETTING = {-1: 4096, -2: 8192, -3: 16384, -4: 32768, -5: 65536}
"""The byte limit of a listpack for each negative value of `list-max-listpack-size`."""


def _is_integer(text: bytes) -> bool:
    try:
        integer(text)
    except CommandError:
        return False
    return True


def encoding_of(data: Any) -> bytes:
    """Return the name of the encoding that Redis would use for a value."""
    if data.__class__ is bytes:
        return b"int" if _is_integer(data) else b"embstr" if len(data) <= MAX_EMBSTR_BYTES else b"raw"
    return _ENCODINGS.get(data.kind, _stream_encoding)(data)


def _stream_encoding(value: Value) -> bytes:
    return b"stream"


def _fits_listpack(value: Value, name: bytes) -> bool:
    tree = value.trees[0]
    if len(tree) > LIMITS[name + b"-max-listpack-entries"]:
        return False
    longest = LIMITS[name + b"-max-listpack-value"]
    for keys, values in tree.spans():
        if any(len(key) - HASH_BYTES > longest for key in keys):
            return False
        if value.kind is HASH and any(len(each) > longest for each in values):
            return False
    return True


def _hash_encoding(value: Value) -> bytes:
    return b"listpack" if _fits_listpack(value, b"hash") else b"hashtable"


def _list_encoding(value: Value) -> bytes:
    tree, limit = value.trees[0], max(-5, LIMITS[b"list-max-listpack-size"]) or 1
    if limit > 0:
        return b"listpack" if len(tree) <= limit else b"quicklist"
    room = LISTPACK_BYTES_BY_SETTING.get(limit, LISTPACK_BYTES_BY_SETTING[-2])
    for _, values in tree.spans():
        room -= sum([len(each) + 2 for each in values])
        if room < 0:
            return b"quicklist"
    return b"listpack"


def _set_encoding(value: Value) -> bytes:
    tree = value.trees[0]
    if len(tree) <= LIMITS[b"set-max-intset-entries"] and all(
        _is_integer(key[HASH_BYTES:]) for key in tree.span_keys()
    ):
        return b"intset"
    return b"listpack" if _fits_listpack(value, b"set") else b"hashtable"


def _sorted_set_encoding(value: Value) -> bytes:
    return b"listpack" if _fits_listpack(value, b"zset") else b"skiplist"


_ENCODINGS = {
    HASH: _hash_encoding,
    LIST: _list_encoding,
    SET: _set_encoding,
    SORTED_SET: _sorted_set_encoding,
}
