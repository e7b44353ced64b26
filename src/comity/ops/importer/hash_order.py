"""Sorts the elements of a large hash or set into the order in which comity stores them.

Another server lists them in an order that is random to comity. Once the value outgrows the cache, each
element would then cost the read and the write of a whole page.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice

from comity.ops.transfer.connection import Command
from comity.store.types.element_transfer import chunks
from comity.store.types.elements import member_key

MIN_ELEMENTS = 10_000
"""Fewer elements fit in any cache, and keep their order."""
WINDOW_ELEMENTS, WINDOW_BYTES = 400_000, 8 << 20
"""Elements are sorted once there are this many, or they have this many bytes."""
WIDTHS = {b"HSET": 2, b"SADD": 1}
"""The number of elements in an item, by the command that adds it."""


def in_hash_order(commands: Iterable[Command]) -> Iterator[Command]:
    """Yield commands that build the same value as `commands`, in bounded memory."""
    rest = iter(commands)
    first = list(islice(rest, 1))
    if not first or first[0][0] not in WIDTHS:
        yield from chain(first, rest)
        return
    window: list[Command] = []
    count = size = 0
    for command in chain(first, rest):
        if command[0] in WIDTHS and (count >= WINDOW_ELEMENTS or size >= WINDOW_BYTES):
            yield from _sorted(window) if count >= MIN_ELEMENTS else window
            window, count, size = [], 0, 0
        window.append(command)
        count, size = count + len(command), size + sum(map(len, command))
    yield from _sorted(window) if count >= MIN_ELEMENTS else window


def _sorted(window: list[Command]) -> Iterator[Command]:
    """Sort commands that add items, and the HPEXPIREAT commands that follow some of them."""
    name, key = window[0][:2]
    elements = [element for command in window if command[0] == name for element in command[2:]]
    width = WIDTHS[name]
    starts = sorted(range(0, len(elements), width), key=lambda at: member_key(elements[at]))
    for chunk in chunks((element for at in starts for element in elements[at : at + width]), width):
        yield name, key, *chunk
    fields_by_time: dict[bytes, list[bytes]] = {}
    times = [(field, command[2]) for command in window if command[0] != name for field in command[5:]]
    for field, at_ms in sorted(times, key=lambda each: member_key(each[0])):
        fields_by_time.setdefault(at_ms, []).append(field)
    for at_ms, all_fields in fields_by_time.items():
        for fields in chunks(all_fields, 1):
            yield b"HPEXPIREAT", key, at_ms, b"FIELDS", b"%d" % len(fields), *fields
