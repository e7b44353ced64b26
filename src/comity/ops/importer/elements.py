"""Turns the elements of a collection into commands of bounded size."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from comity.ops.importer.connection import Command

CHUNK_ELEMENTS = 2000
CHUNK_BYTES = 512 << 10
"""A command ends once it has `CHUNK_ELEMENTS` elements or this many bytes of them."""
ADDING_COMMANDS = {"list": b"RPUSH", "set": b"SADD", "hash": b"HSET", "zset": b"ZADD"}


def element_commands(
    key: bytes, kind: str, elements: Iterable[bytes], field_expiry: Mapping[bytes, int] | None = None
) -> Iterator[Command]:
    """Yield the commands that add elements to a key. Fields alternate with values, members with scores.

    `field_expiry` gives the expiry times of hash fields in Unix milliseconds.
    """
    for chunk in _chunks(elements, 2 if kind in ("hash", "zset") else 1):
        if kind == "zset":
            chunk[::2], chunk[1::2] = chunk[1::2], chunk[::2]
        yield (ADDING_COMMANDS[kind], key, *chunk)
        if not field_expiry:
            continue
        fields_by_time: dict[int, list[bytes]] = {}
        for field in chunk[::2]:
            if field_expiry.get(field, 0) > 0:
                fields_by_time.setdefault(field_expiry[field], []).append(field)
        for expires_ms, fields in fields_by_time.items():
            yield (b"HPEXPIREAT", key, b"%d" % expires_ms, b"FIELDS", b"%d" % len(fields), *fields)


def _chunks(elements: Iterable[bytes], step: int) -> Iterator[list[bytes]]:
    """Yield chunks of bounded size, each with a multiple of `step` elements so that pairs stay together."""
    chunk: list[bytes] = []
    size = 0
    for element in elements:
        chunk.append(element)
        size += len(element)
        if (len(chunk) >= CHUNK_ELEMENTS or size >= CHUNK_BYTES) and not len(chunk) % step:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk
