"""The arithmetic behind `Digest`, the one definition of equal values.

A type turns the commands that create a value into facts, such as "this field has this value". A digest is the
sum of their hashes. So it needs no memory, and does not depend on the order of a scan, or on how the elements
are divided among commands.
"""

from collections.abc import Iterable, Iterator
from itertools import chain

from msgspec.msgpack import encode
from xxhash import xxh3_128_intdigest

from comity.store.types.data_type import Words


def sum_of(facts: Iterable[object]) -> int:
    """Return the digest of facts in any order."""
    return sum(map(xxh3_128_intdigest, map(encode, facts)))


def elements_in(commands: Iterable[Words]) -> Iterator[bytes]:
    """Yield the words that follow the key in each command."""
    return chain.from_iterable(command[2:] for command in commands)


class StringDigest(bytes):
    """Stands in a command for a string that is too long to hold. It is the string's `xxh3_128_digest`."""
