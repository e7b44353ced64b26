"""What an RDB file reveals of the search indexes of Redis and Valkey."""

from __future__ import annotations

import re

from comity.formats.errors import FormatError
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.skipping import DOUBLE, FLOAT, SIGNED, STRING, UNSIGNED, module_name, skip_module_fields

_REDIS = "ft_index0"
_INDEX_COUNT_POSITIONS = {_REDIS: 1, "Vk-Search": 2}
"""Which of each module's leading numbers counts the indexes."""
_STRINGS_AFTER_TWO_NUMBERS = re.compile(b"(?<=%c%c)%c+" % (UNSIGNED, UNSIGNED, STRING))


def read_search_aliases(reader: FileReader) -> list[bytes] | None:
    """Read what a module has saved apart from keys. Return None unless that defines search indexes."""
    module = module_name(reader.number())
    position = _INDEX_COUNT_POSITIONS.get(module)
    numbers: list[int] = []
    while position is not None and len(numbers) <= position and reader.peek(1)[:1] == bytes((UNSIGNED,)):
        reader.number()
        numbers.append(reader.number())
    aliases = []
    if module == _REDIS:
        aliases = _aliases(reader)
    else:
        skip_module_fields(reader)
    return aliases if position is not None and any(numbers[position:]) else None


def _aliases(reader: FileReader) -> list[bytes]:
    """Find the aliases without knowing each version's layout. An index ends with a timeout, a count and that
    many aliases. The next index's name or the end follows, whereas a number follows every other list.
    """
    tags, numbers, strings = bytearray(), dict[int, int](), dict[int, bytes]()
    while tag := reader.number():
        if tag in (SIGNED, UNSIGNED):
            numbers[len(tags)] = reader.number()
        elif tag in (FLOAT, DOUBLE):
            reader.skip(4 if tag == FLOAT else 8)
        elif tag == STRING:
            strings[len(tags)] = reader.string().removesuffix(b"\0")
        else:
            raise FormatError(f"invalid tag {tag} in a module's data")
        tags.append(tag)
    found: list[bytes] = []
    for run in _STRINGS_AFTER_TWO_NUMBERS.finditer(tags):
        places = range(run.start(), run.end() - (run.end() < len(tags)))
        if len(places) == numbers[run.start() - 1]:
            found += [strings[place] for place in places]
    return found
