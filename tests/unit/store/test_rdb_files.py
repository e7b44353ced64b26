"""Parsing Redis RDB files: keys, values, metadata and corruption."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from comity.formats.errors import FormatError
from comity.store.rdb.files import NO_CHECKSUM, VERSION, entries
from comity.store.rdb.reading import decode_value
from comity.store.rdb.writing import length, string

VALUES = {
    b"text": (b"\0" + string(b"hello"), ("string", [b"hello"])),
    b"number": (b"\0\xc1\x39\x30", ("string", [b"12345"])),
    b"packed": (b"\0\xc3\x05\x0a\x00a\xe0\x00\x00", ("string", [b"a" * 10])),
    b"list": (b"\1" + length(2) + string(b"a") + string(b"b"), ("list", [b"a", b"b"])),
    b"": (b"\0" + string(b"of no name"), ("string", [b"of no name"])),
    b"hash": (b"\4" + length(1) + string(b"f") + string(b"v"), ("hash", [b"f", b"v"])),
    b"scores": (
        b"\3" + length(2) + string(b"a") + b"\x011" + string(b"b") + b"\xfe",
        ("zset", [b"a", b"1", b"b", b"inf"]),
    ),
}
METADATA = b"\xfa" + string(b"redis-ver") + string(b"7.2.0") + b"\xfe\x00\xfb\x06\x01"


def file_of(values: list[bytes]) -> bytes:
    body = b"".join([VALUES[key][0][:1] + string(key) + VALUES[key][0][1:] for key in values])
    return b"REDIS0011" + METADATA + body + b"\xff" + b"\0" * 8


def test_every_key_is_read_with_its_value() -> None:
    data = file_of(list(VALUES))
    found = list(entries(data))
    assert [entry.key for entry in found] == list(VALUES)
    for entry in found:
        assert entry.dump.endswith(VERSION + NO_CHECKSUM)
        assert decode_value(entry.dump[:-10]) == VALUES[entry.key][1]


def test_expiry_database_and_function_library_are_reported() -> None:
    value = string(b"k") + string(b"v")
    data = b"REDIS0012\xfe\x03\xfc" + (77).to_bytes(8, "little") + b"\xf9\x05\0" + value + b"\0" + value
    data += b"\xf5" + string(b"#!lua name=l") + b"\xff"
    found = [(entry.database, entry.key, entry.expires_ms, entry.is_library) for entry in entries(data)]
    assert found == [(3, b"k", 77, False), (3, b"k", 0, False), (3, b"", 0, True)]


@pytest.mark.parametrize("seed", range(200))
def test_corrupt_file_raises_only_format_error(seed: int) -> None:
    rng = random.Random(seed)
    data = bytearray(file_of(list(VALUES)))
    for _ in range(rng.randrange(1, 4)):
        data[rng.randrange(9, len(data))] = rng.randrange(256)
    with suppress(FormatError):
        assert len(list(entries(bytes(data[: rng.randrange(9, len(data) + 1)])))) < len(data)
