"""Reads the compact hashes of Redis 8.10 as ordinary hashes.

A compact hash has only values, and shares the names of its fields in a template. An RDB file defines each
template once, before its keys. A DUMP payload includes the names.
"""

from contextlib import suppress
from itertools import chain

from comity.formats.errors import FormatError
from comity.store.rdb.flavors import FIRST_VALKEY_VERSION
from comity.store.rdb.payloads import FOOTER_BYTES, version_of_payload, with_footer
from comity.store.rdb.reading import Reader
from comity.store.rdb.writing import length, strings

HASH = 4
"""The RDB type of an ordinary hash."""
TEMPLATE = 0xF2
"""The opcode of a template's ID and names."""
PACKED, PACKED_BY_ID, LISTED, LISTED_BY_ID = TYPES = range(29, 33)
"""The RDB types. Packed values are in a listpack, whose first element is the template's ID."""
VERSIONS = range(15, FIRST_VALKEY_VERSION)
"""The RDB versions in which the numbers above have these meanings. Other servers use them differently."""


class Templates:
    """The templates of one file. Its methods raise `FormatError`."""

    def __init__(self) -> None:
        self._names: dict[int, list[bytes]] = {}

    def read_template(self, reader: Reader) -> None:
        """Read what follows the opcode."""
        if (identifier := reader.number()) in self._names:
            raise FormatError(f"hash template {identifier} is defined twice")
        self._names[identifier] = _listed_names(reader)

    def read_hash(self, reader: Reader, rdb_type: int) -> bytes:
        """Read a compact hash, and return the RDB type and the encoding of an equal ordinary hash."""
        if rdb_type == PACKED_BY_ID:
            first, *values = list(reader.listpack()) or [b""]
            if not first.isdigit() or len(first) > 20:
                raise FormatError("a compact hash does not begin with its template's ID")
            names = self._names_of(int(first))
        elif rdb_type == PACKED:
            names, values = _included_names(reader), list(reader.listpack())[1:]
        else:
            names = _included_names(reader) if rdb_type == LISTED else self._names_of(reader.number())
            values = [reader.string() for _ in names]
        if not 0 < len(values) == len(names) == len(set(names)):
            raise FormatError("a compact hash does not have one value for each of its fields")
        pairs = list(chain.from_iterable(zip(names, values, strict=True)))
        return b"%c%b%b" % (HASH, length(len(names)), strings(pairs))

    def _names_of(self, identifier: int) -> list[bytes]:
        if identifier not in self._names:
            raise FormatError(f"hash template {identifier} is not defined")
        return self._names[identifier]


def as_ordinary_payload(payload: bytes) -> bytes:
    """Return a compact hash's DUMP payload as an ordinary hash's. Other or damaged ones stay as they are."""
    if len(payload) > FOOTER_BYTES and payload[0] in TYPES and version_of_payload(payload) in VERSIONS:
        with suppress(FormatError):
            value = Templates().read_hash(reader := Reader(payload[1:-FOOTER_BYTES]), payload[0])
            reader.expect_end()
            return with_footer(value)
    return payload


def _listed_names(reader: Reader) -> list[bytes]:
    return [reader.string() for _ in range(reader.number())]


def _included_names(reader: Reader) -> list[bytes]:
    if (form := reader.number()) > 1:
        raise FormatError(f"invalid form {form} of a compact hash's fields")
    return _listed_names(reader) if form else list(reader.listpack())
