"""How a document is stored: as the compact text that `documents.render` gives, in a sequence of pieces.

Reading a whole document therefore decodes nothing. A change replaces the whole value.
"""

from typing import Any

import msgspec

from comity.store.state.context import CommandContext
from comity.store.types.json import documents
from comity.store.values.value import JSON_DOCUMENT, Value, new_sequence_of_one, new_value

PIECE_BYTES = 256 << 10
"""A document of one piece is stored inside its key's record, like a string of that size."""

decode = msgspec.json.Decoder().decode
"""Decodes text that `documents.render` has produced, which needs no validation."""


def text_of(value: Value) -> bytes:
    """Return the compact text of a stored document."""
    tree = value.trees[0]
    return b"".join(tree.root.values if tree.root.counts is None else tree.span_values())


def load(value: Value) -> Any:
    """Return a stored document as new Python objects, which the caller may change."""
    return decode(text_of(value))


def length_of(value: Value) -> int:
    """Return the length of a stored document's text, without reading it."""
    return value.rows.content_bytes


def new_document(ctx: CommandContext, document: Any) -> Value:
    """Return the value to store for a document, or raise `LimitError`."""
    return from_text(ctx, documents.render(document))


def from_text(ctx: CommandContext, text: bytes) -> Value:
    """Return the value to store for text that `documents.render` has produced, or raise `LimitError`."""
    if len(text) <= PIECE_BYTES:
        return new_sequence_of_one(JSON_DOCUMENT, ctx.rows, text)
    documents.check_size(text)
    pieces = [text[at : at + PIECE_BYTES] for at in range(0, len(text), PIECE_BYTES)]
    return new_value(JSON_DOCUMENT, ctx.rows).fill(([], pieces))
