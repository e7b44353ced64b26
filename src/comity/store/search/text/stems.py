"""How stems are stored. Among the words of a text, each stem follows its word, and starts with a mark.

So a stem is a term like any other, and no stemmer is needed to remove or to test a document.
"""

from __future__ import annotations

STEM_MARK = b"\x01"
"""No word contains a control character."""


def is_stem(term: bytes) -> bool:
    """Return whether a term of a TEXT field is the stem of the word before it."""
    return term.startswith(STEM_MARK)
