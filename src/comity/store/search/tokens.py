"""Splits stored strings into words and tags, and reads numbers, by the rules of Redis.

The results are replicated state. Each step is one pass in C, because every replica runs it in the log.
"""

import re
from collections.abc import Collection
from itertools import filterfalse
from math import isinf

from comity.store.compat.case_folding import fold
from comity.store.state.index_definition import Field

SEPARATORS = b" \t!\"#$%&'()*+,-./:;<=>?@[]^`{|}~"
"""What ends a word, unless a backslash precedes it. As in Redis, a line break does not: it is dropped."""
_CONTROLS = bytes([*range(9), *range(10, 32), 127])
PIECE_BYTES = 32 << 10
"""A longer text is split in pieces, because one pass would keep the interpreter's lock from other threads."""

_TO_SPACES = bytes.maketrans(SEPARATORS, b" " * len(SEPARATORS))
_TO_ZEROS = bytes.maketrans(_CONTROLS, bytes(len(_CONTROLS)))
_BACKSLASH_MARK, _END_MARK = b"\x01", b"\x02"
_TO_BACKSLASHES = bytes.maketrans(_BACKSLASH_MARK, b"\\")
_WORD_END = re.compile(rb"[%b](?<!\\.)" % re.escape(SEPARATORS))
_is_number = re.compile(rb"(?i)[+-]?(?:(?:\d++\.?\d*+|\.\d++)(?:e[+-]?\d++)?|(inf(?:inity)?))").fullmatch


def words_of(text: bytes, stop_words: Collection[bytes] = ()) -> list[bytes]:
    """Return the words of a text, in lower case. Escaped punctuation stays inside its word."""
    if has_escapes := b"\\" in text:
        # Once all control characters are zeros, the other ones are free to serve as marks.
        text = text.translate(_TO_ZEROS).replace(b"\\\\", _BACKSLASH_MARK)
    words: list[bytes] = []
    start = 0
    while start < len(text):
        end = _WORD_END.search(text, start + PIECE_BYTES)
        piece = text[start : end.end() if end else None]
        start += len(piece)
        if has_escapes:
            marked = _WORD_END.sub(_END_MARK, piece).translate(_TO_BACKSLASHES, b"\\\0\t")
            found = list(filter(None, fold(marked).split(_END_MARK)))
        else:
            found = fold(piece.translate(_TO_SPACES, _CONTROLS)).split()
        words += filterfalse(stop_words.__contains__, found) if stop_words else found
    return words


def tags_of(field: Field, texts: list[bytes]) -> list[bytes]:
    """Return the distinct tags in some strings. Only tags that were split at a separator are trimmed."""
    if field.separator and texts:
        texts = list(map(bytes.strip, set(field.separator.join(texts).split(field.separator))))
    tags = set(texts if field.is_case_sensitive else map(fold, texts))
    return sorted(tags if field.indexes_empty else filter(None, tags))


def number_of(text: bytes) -> float | None:
    """Return a decimal number or an infinity, or None for anything else, such as NaN or an overflow."""
    if (found := _is_number(text)) is None:
        return None
    number = float(text) + 0.0  # There is only one zero.
    return None if isinf(number) and not found[1] else number
