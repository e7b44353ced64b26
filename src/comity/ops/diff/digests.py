"""Digests a value from the commands that create it.

The digest does not depend on the encoding, on the order of a scan or of a JSON object's members, or on how
the elements are divided among commands. It leaves out what servers keep differently for the same stream: idle
times, the counters behind a group's lag, and consumers without pending entries, which Redis does not always
replicate.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count

from msgspec.msgpack import encode
from xxhash import xxh3_128_digest, xxh3_128_intdigest

from comity.ops.transfer.connection import Command
from comity.store.errors import CommandError
from comity.store.types.json.transfer import sorted_text
from comity.store.types.strings.hyperloglogs import checked_registers

PRIME = 2**128 - 159


class StringDigest(bytes):
    """Stands for a string that is too long to hold. It is the string's `xxh3_128_digest`."""


def digests(commands: Iterable[Command]) -> tuple[int, int]:
    """Return the digest of a value, and that of its fields' expiry times. Both are sums over facts."""
    value = field_times = 0
    positions = count()
    for name, second, *words in commands:
        if name == b"XGROUP":  # The key follows the subcommand. Then come a group and its position.
            value += xxh3_128_intdigest(encode(words[1:3])) if second == b"CREATE" else 0
        elif name == b"HPEXPIREAT":
            field_times += sum(xxh3_128_intdigest(encode((words[0], field))) for field in words[3:])
        elif name == b"XDEL":  # It removes the placeholder of an entry that is pending but deleted.
            value -= xxh3_128_intdigest(encode((b"XADD", [words[0], b"", b""])))
        elif name == b"BF.LOADCHUNK" and words[0] != b"1":  # The cursor follows the data.
            value += int.from_bytes(words[1], "little") * pow(256, int(words[0]) - len(words[1]), PRIME)
        else:
            value += sum(xxh3_128_intdigest(encode((name, fact))) for fact in _facts(name, words, positions))
        value %= PRIME
    return value, field_times % PRIME


def _facts(name: bytes, words: list[bytes], positions: Iterator[int]) -> Iterable[object]:
    """Return what a command says about a value, given the words after its key."""
    match name:
        case b"SET":
            return [_string_digest(words[0])]
        case b"JSON.SET":
            return [sorted_text(words[1])]
        case b"RPUSH":
            return zip(words, positions, strict=False)
        case b"SADD":
            return words
        case b"HSET":
            return zip(words[::2], words[1::2], strict=True)
        case b"ZADD":  # Adding 0.0 turns -0.0 into 0.0, as some encodings do.
            return zip(words[1::2], [float(score) + 0.0 for score in words[::2]], strict=True)
        case b"XSETID":  # The last ID. The counters follow it.
            return words[:1]
        case b"XCLAIM":  # The delivery time comes last.
            return [words[:-1]]
    return [words]


def _string_digest(data: bytes) -> bytes:
    """Digest a string. A HyperLogLog may be sparse or dense, and a read changes its cached count."""
    if isinstance(data, StringDigest):
        return bytes(data)
    if data.startswith(b"HYLL"):
        with suppress(CommandError):
            return xxh3_128_digest(checked_registers(data), seed=1)
    return xxh3_128_digest(data)
