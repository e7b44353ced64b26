"""The condition and expiry options that SET, MSETEX, HSETEX and similar commands share."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from xxhash import xxh3_64_hexdigest

from comity.store.compat.arguments import syntax_error
from comity.store.errors import CommandError
from comity.store.values.paged_string import String

EXPIRY_OPTIONS = frozenset({b"EX", b"PX", b"EXAT", b"PXAT"})
EXPIRY_SYNTAX = "EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds"
COMPARISONS = frozenset({b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"})
"""The conditions that compare a string, or its digest, with their argument."""
MISMATCH_COMPARISONS = frozenset({b"IFNE", b"IFDNE"})
"""The comparisons that hold if the string differs from the argument."""
READING_SET_OPTIONS = COMPARISONS | {b"NX", b"XX", b"GET", b"KEEPTTL"}
"""The options with which SET depends on the old value."""
EXISTENCE_CONDITIONS = frozenset({b"NX", b"XX"})

DIGEST_LENGTH = 16
"""The number of hexadecimal characters in the result of `string_digest`."""


class Option(NamedTuple):
    """A parsed option. The name is empty if the option is absent."""

    name: bytes = b""
    argument: bytes = b""


def parse_options(
    words: Iterator[bytes], choices: Sequence[frozenset[bytes]], until: bytes | None = None
) -> list[Option]:
    """Consume options up to the word `until`, and return the one given from each set in `choices`.

    The options of a set exclude each other. An option may be repeated, and its last argument counts.
    """
    found = [Option()] * len(choices)
    for word in words:
        name = word.upper()
        if name == until:
            break
        at = next((at for at, names in enumerate(choices) if name in names), None)
        argument = next(words, None) if name in EXPIRY_OPTIONS else b""
        if at is None or argument is None or found[at].name not in (b"", name):
            raise syntax_error()
        found[at] = Option(name, argument)
    return found


def string_digest(data: bytes) -> bytes:
    """Return the digest of a string as Redis defines it: its XXH3 hash in hexadecimal."""
    return xxh3_64_hexdigest(data).encode()


def comparison_holds(name: bytes, argument: bytes, data: String | None) -> bool:
    """Evaluate one of `COMPARISONS` on a string. A missing key (None) differs from everything."""
    if data is None or name in (b"IFEQ", b"IFNE"):
        equal = data == argument
    elif len(argument) == DIGEST_LENGTH:
        equal = string_digest(bytes(data)) == argument.lower()
    else:
        raise CommandError(b"ERR must be exactly %d hexadecimal characters" % DIGEST_LENGTH)
    return equal != (name in MISMATCH_COMPARISONS)
