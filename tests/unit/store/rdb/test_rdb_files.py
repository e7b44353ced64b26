"""Parsing Redis RDB files: keys, values, metadata and corruption."""

import random
from collections.abc import Iterator
from contextlib import suppress

import pytest

from comity.formats.errors import FormatError
from comity.ops.transfer.payloads import payload_commands
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import LOST_METADATA, NO_CHECKSUM, PARTIAL_SLOTS, VERSION, Entry, RdbFile
from comity.store.rdb.writing import length, string

VALUES = {
    b"text": (b"\0" + string(b"hello"), (b"SET", [b"hello"])),
    b"number": (b"\0\xc1\x39\x30", (b"SET", [b"12345"])),
    b"packed": (b"\0\xc3\x05\x0a\x00a\xe0\x00\x00", (b"SET", [b"a" * 10])),
    b"list": (b"\1" + length(2) + string(b"a") + string(b"b"), (b"RPUSH", [b"a", b"b"])),
    b"": (b"\0" + string(b"of no name"), (b"SET", [b"of no name"])),
    b"hash": (b"\4" + length(1) + string(b"f") + string(b"v"), (b"HSET", [b"f", b"v"])),
    b"scores": (
        b"\3" + length(2) + string(b"a") + b"\x011" + string(b"b") + b"\xfe",
        (b"ZADD", [b"1", b"a", b"inf", b"b"]),
    ),
}
METADATA = b"\xfa" + string(b"redis-ver") + string(b"7.2.0") + b"\xfe\x00\xfb\x06\x01"


def entries(data: bytes) -> Iterator[Entry]:
    return RdbFile(FileReader([data])).entries(float("inf"))


def file_of(values: list[bytes]) -> bytes:
    body = b"".join([VALUES[key][0][:1] + string(key) + VALUES[key][0][1:] for key in values])
    return b"REDIS0011" + METADATA + body + b"\xff" + b"\0" * 8


def test_every_key_is_read_with_its_value() -> None:
    data = file_of(list(VALUES))
    found = list(entries(data))
    assert [entry.key for entry in found] == list(VALUES)
    for entry in found:
        assert entry.dump.endswith(VERSION + NO_CHECKSUM)
        ((name, _, *arguments),) = payload_commands(entry.key, entry.dump)
        assert (name, arguments) == VALUES[entry.key][1]


def test_expiry_database_and_function_library_are_reported() -> None:
    value = string(b"k") + string(b"v")
    data = b"REDIS0012\xfe\x03\xfc" + (77).to_bytes(8, "little") + b"\xf9\x05\0" + value + b"\0" + value
    data += b"\xf5" + string(b"#!lua name=l") + b"\xff" + NO_CHECKSUM
    found = [(entry.database, entry.key, entry.expires_ms, entry.is_library) for entry in entries(data)]
    assert found == [(3, b"k", 77, False), (3, b"k", 0, False), (3, b"", 0, True)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(200))
def test_corrupt_file_raises_only_format_error(seed: int) -> None:
    rng = random.Random(seed)
    data = bytearray(file_of(list(VALUES)))
    for _ in range(rng.randrange(1, 4)):
        data[rng.randrange(9, len(data))] = rng.randrange(256)
    with suppress(FormatError):
        assert len(list(entries(bytes(data[: rng.randrange(9, len(data) + 1)])))) < len(data)


def verified(data: bytes, chunk_bytes: int = 7) -> list[tuple[int | None, bytes, str]]:
    """Verify a file that arrives in small chunks, and return its losses."""
    losses = []
    chunks = [data[at : at + chunk_bytes] for at in range(0, len(data), chunk_bytes)]
    RdbFile(FileReader(chunks, sums=True), lambda *loss: losses.append(loss)).verify()
    return losses


def test_every_flipped_byte_and_every_truncation_fails_verification() -> None:
    data = file_of(list(VALUES))[:-8]
    data += crc64(data).to_bytes(8, "little")
    assert verified(data) == []
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]):
            with pytest.raises(FormatError):
                verified(damaged)


def test_file_before_version_5_has_no_checksum() -> None:
    assert verified(b"REDIS0003\xfe\0\0\1k\1v\xff") == []


def test_opcode_243_is_key_metadata_in_redis_and_a_slot_import_in_valkey() -> None:
    rest = b"\0\1k\1v\xff" + NO_CHECKSUM
    redis, valkey = b"REDIS0013\xf3\1META\5\1x\0" + rest, b"VALKEY080\xf3\3job\1\0\5\xf4\0\1\0" + rest
    assert verified(redis) == [(0, b"k", LOST_METADATA)]
    assert verified(valkey) == [(None, b"slot migration", PARTIAL_SLOTS)]
    assert [entry.key for data in (redis, valkey) for entry in entries(data)] == [b"k", b"k"]


def test_unknown_type_is_an_error_that_names_the_key() -> None:
    with pytest.raises(FormatError, match=r"unknown RDB type 24 .*'odd'"):
        verified(b"VALKEY080\x18\3odd\0\xff" + NO_CHECKSUM)


def test_window_stays_small_while_a_large_value_is_skipped() -> None:
    head = b"REDIS0011\0\1k" + length(1000 << 14)
    reader = FileReader([head, *[bytes(1 << 14)] * 1000, b"\0\1l\1v\xff" + NO_CHECKSUM])
    found = [(entry.key, bool(entry.dump), len(reader.data) < 1 << 18) for entry in RdbFile(reader).entries()]
    assert found == [(b"k", False, True), (b"l", True, True)]


@pytest.mark.parametrize("opcode", [107, 121])
def test_opcode_of_redis_enterprise_is_skipped_between_expiry_and_key(opcode: int) -> None:
    record = b"\xfc" + (77).to_bytes(8, "little") + bytes((opcode,)) + length(16_000) + b"\0\1k\1v"
    data = b"REDIS0011" + record + b"\xff" + NO_CHECKSUM
    assert verified(data) == []
    assert [(entry.key, entry.expires_ms) for entry in entries(data)] == [(b"k", 77)]


def test_unknown_opcode_among_the_types_is_not_reported_as_truncation() -> None:
    with pytest.raises(FormatError, match="unknown RDB type 101"):
        verified(b"REDIS0011\x65" + length(16_000) + b"\xff" + NO_CHECKSUM)
