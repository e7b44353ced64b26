"""Reads consecutive small keys of an RDB file at once, which costs far less than an `Entry` for each."""

from contextlib import suppress

from comity.formats.errors import FormatError
from comity.store.rdb.file_reader import FileReader, OverBudgetError
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import AMBIGUOUS_SIZES
from comity.store.rdb.reading import LZF_STRING
from comity.store.rdb.skipping import PLAIN_TYPES, skip_value

MILLISECONDS, FREQ, IDLE = 0xFC, 0xF9, 0xF8
"""The opcodes of the records that may precede a key."""
STRING_TYPE = 0
RUN_KEYS, RUN_BYTES = 1000, 256 << 10
"""A run ends once it has this many keys, or this many bytes of keys and values."""
MAX_RUN_VALUE_BYTES = min(AMBIGUOUS_SIZES) - 1
"""The largest value in a run, uncompressed. All servers agree on the listpacks of such a value."""

SmallValue = tuple[bytes, int, bytes, bool]
"""(key, expiry time in Unix milliseconds or 0, data, whether the data is a DUMP payload and not a string)."""


def read_expiry(reader: FileReader) -> int:
    """Read what follows the opcode `MILLISECONDS`, and return the time, or 0 for never."""
    at_ms = reader.time()
    return 0 if at_ms == -1 else max(at_ms, 1)


def read_run(reader: FileReader, flavor: Flavor, footer: bytes, *, decodes: bool = True) -> list[SmallValue]:
    """Read the next keys, as long as they are small, of `PLAIN_TYPES` and within the reader's window.

    Anything else, damage included, is left unread. Payloads end with `footer`. Without `decodes`, a
    compressed string stays a payload.
    """
    window = FileReader(())
    window.data, window.offset, window.max_string_bytes = reader.data, reader.offset, MAX_RUN_VALUE_BYTES
    data, string = window.data, window.string
    run: list[SmallValue] = []
    expires_ms = size = 0
    with suppress(FormatError, OverBudgetError, IndexError):
        while size < RUN_BYTES and len(run) < RUN_KEYS:
            kind = data[window.offset]
            window.offset += 1
            if kind in PLAIN_TYPES:
                key = string()
                if is_dump := kind != STRING_TYPE or not (decodes or data[window.offset] != LZF_STRING[0]):
                    window.mark(MAX_RUN_VALUE_BYTES)
                    skip_value(window, kind, flavor)
                    value = b"%c%b%b" % (kind, window.take_marked(), footer)
                elif len(value := string()) > MAX_RUN_VALUE_BYTES:
                    break
                run.append((key, expires_ms, value, is_dump))
                size += len(key) + len(value)
                reader.offset, expires_ms = window.offset, 0
            elif kind == MILLISECONDS:
                expires_ms = read_expiry(window)
            elif kind == IDLE:
                window.number()
            elif kind == FREQ:
                window.take(1)
            else:
                break
    return run
