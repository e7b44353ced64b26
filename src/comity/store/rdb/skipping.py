"""Finds the end of a value in an RDB file without decoding it."""

from collections.abc import Callable
from string import ascii_lowercase, ascii_uppercase, digits

from comity.formats.errors import FormatError
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.reading import STREAM_REVISIONS, skip_producers

MODULE, ARRAY = 7, 28
"""The RDB types of every module's values, and of the arrays of Redis, which comity does not have."""
END, SIGNED, UNSIGNED, FLOAT, DOUBLE, STRING = range(6)
"""The tags of a module's fields."""
COMPRESSED = 3
_MODULE_NAME_ALPHABET = ascii_uppercase + ascii_lowercase + digits + "-_"

Skipper = Callable[[FileReader], object]


def skip_string(reader: FileReader) -> None:
    """Skip a string in any encoding."""
    size, special = reader.length()
    if not special:
        reader.skip(size)
    elif size < COMPRESSED:
        reader.skip(1 << size)
    elif size == COMPRESSED:
        reader.skip(reader.number(), reader.number())
    else:
        raise FormatError(f"invalid string encoding {size}")


def skip_module_fields(reader: FileReader) -> None:
    """Skip the tagged fields that a module has saved."""
    while tag := reader.number():
        if tag in (SIGNED, UNSIGNED):
            reader.number()
        elif tag in (FLOAT, DOUBLE):
            reader.skip(4 if tag == FLOAT else 8)
        elif tag == STRING:
            skip_string(reader)
        else:
            raise FormatError(f"invalid tag {tag} in a module's data")


def skip_module_value(reader: FileReader) -> None:
    """Skip the identifier and the data of a module."""
    reader.number()
    skip_module_fields(reader)


def module_name(identifier: int) -> str:
    """Return the type name in a module's identifier, whose low 10 bits are the version of its encoding."""
    return "".join(_MODULE_NAME_ALPHABET[identifier >> shift & 63] for shift in range(58, 9, -6))


def skip_stream_groups(reader: FileReader, revision: int) -> int:
    """Skip what follows a stream's counters. Return the number of IDs that its idempotent producers have."""
    for _ in range(reader.number()):
        skip_string(reader)
        for _ in range(3 if revision >= 2 else 2):
            reader.number()
        for _ in range(reader.number()):
            reader.skip(24)
            reader.number()
        for _ in range(reader.number()):
            skip_string(reader)
            reader.skip(16 if revision >= 3 else 8)
            reader.skip(16 * reader.number())
        if revision >= 5:
            reader.skip(16 * reader.number())
    return skip_producers(reader) if revision >= 4 else 0


def _skip_text_score(reader: FileReader) -> None:
    size = reader.take(1)[0]
    reader.skip(size if size < 253 else 0)


def _skip_eight_bytes(reader: FileReader) -> None:
    reader.skip(8)


def _skip_array(reader: FileReader) -> None:
    count = reader.number()
    if reader.number():
        reader.number()  # The index for the next ARINSERT.
    for _ in range(count):
        reader.number()
        is_number = reader.number() in (1, 2)
        (_skip_eight_bytes if is_number else skip_string)(reader)


def _counted(*parts: Skipper) -> Skipper:
    """Return the skipper of a count that is followed by that many items, each made of `parts`."""

    def skip(reader: FileReader) -> None:
        for _ in range(reader.number()):
            for part in parts:
                part(reader)

    return skip


_SHARED_LAYOUTS: dict[int, tuple[Skipper, ...]] = {
    **dict.fromkeys((0, 9, 10, 11, 12, 13, 16, 17, 20), (skip_string,)),
    **dict.fromkeys((1, 2, 14), (_counted(skip_string),)),
    3: (_counted(skip_string, _skip_text_score),),
    4: (_counted(skip_string, skip_string),),
    5: (_counted(skip_string, _skip_eight_bytes),),
    MODULE: (skip_module_value,),
    18: (_counted(FileReader.number, skip_string),),
}
PLAIN_TYPES = frozenset(_SHARED_LAYOUTS) - {MODULE}
"""The RDB types of strings, and of the hashes, lists, sets and sorted sets that both flavors share."""
_skip_redis_fields = _counted(FileReader.number, skip_string, skip_string)
_skip_stream_nodes = _counted(skip_string, skip_string)
_LAYOUTS: dict[Flavor, dict[int, tuple[Skipper, ...]]] = {
    Flavor.REDIS: {
        **_SHARED_LAYOUTS,
        22: (_skip_redis_fields,),
        23: (skip_string,),
        24: (_skip_eight_bytes, _skip_redis_fields),
        25: (_skip_eight_bytes, skip_string),
        ARRAY: (_skip_array,),
    },
    Flavor.VALKEY: {**_SHARED_LAYOUTS, 22: (_counted(skip_string, skip_string, _skip_eight_bytes),)},
}


def check_type(rdb_type: int, flavor: Flavor) -> None:
    """Raise `FormatError` if the layout of an RDB type is unknown."""
    if rdb_type not in _LAYOUTS[flavor] and rdb_type not in STREAM_REVISIONS[flavor]:
        raise FormatError(f"unknown RDB type {rdb_type}")


def skip_value(reader: FileReader, rdb_type: int, flavor: Flavor) -> int:
    """Skip a value. Return the number of IDs that its idempotent producers have, if it is a stream."""
    if layout := _LAYOUTS[flavor].get(rdb_type):
        for part in layout:
            part(reader)
        return 0
    check_type(rdb_type, flavor)
    revision = STREAM_REVISIONS[flavor][rdb_type]
    _skip_stream_nodes(reader)
    for _ in range(8 if revision >= 2 else 3):
        reader.number()
    return skip_stream_groups(reader, revision)
