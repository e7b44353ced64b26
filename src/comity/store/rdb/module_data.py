"""What an RDB file reveals of the data that modules keep outside keys, such as search indexes."""

import re

from comity.formats.errors import FormatError
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.skipping import DOUBLE, END, FLOAT, SIGNED, STRING, UNSIGNED, skip_module_fields

_REDIS = "ft_index0"
SEARCH_MODULES = {_REDIS: 1, "Vk-Search": 2}
"""Which of each module's leading numbers counts the indexes."""
_STRINGS_AFTER_TWO_NUMBERS = re.compile(b"(?<=%c%c)%c+" % (UNSIGNED, UNSIGNED, STRING))


def has_own_data(reader: FileReader) -> bool:
    """Read what a module has saved apart from keys. One that has nothing to save still writes zero counts."""
    reader.field(UNSIGNED).number()  # Whether this comes before or after the keys.
    while reader.peek(2) in (bytes((UNSIGNED, 0)), bytes((SIGNED, 0))):
        reader.skip(2)
    has_more = reader.peek(1) != bytes((END,))
    skip_module_fields(reader)
    return has_more


def read_search_aliases(reader: FileReader, module: str) -> list[bytes] | None:
    """Read what one of the `SEARCH_MODULES` has saved apart from keys. Return None if it has no indexes."""
    position = SEARCH_MODULES[module]
    numbers: list[int] = []
    while len(numbers) <= position and reader.peek(1)[:1] == bytes((UNSIGNED,)):
        reader.number()
        numbers.append(reader.number())
    aliases = []
    if module == _REDIS:
        aliases = _aliases(reader)
    else:
        skip_module_fields(reader)
    return aliases if any(numbers[position:]) else None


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
