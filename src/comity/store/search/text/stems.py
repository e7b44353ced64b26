"""How stems are stored. Among the words of a text, each stem follows its word, and starts with a mark.

So a stem is a term like any other, and no stemmer is needed to remove or to test a document.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from importlib import import_module

from comity.store.search.limits import MAX_DOCUMENT_STEMMED_BYTES, MAX_STEMMED_WORD_BYTES
from comity.store.search.options import over_limit

MIN_STEMMED_WORD_BYTES = 4
"""As in Redis, a shorter word of a document has no stem, whereas one of a query has."""
CACHED_STEMS = 16_384
STEM_MARK = b"\x01"
"""No word contains a control character."""


@lru_cache(CACHED_STEMS)
def _snowball_stem(language: str, word: bytes) -> bytes:
    # `comity.server.stemmer` has verified these classes. The package's `stemmer` would prefer any PyStemmer.
    stemmer = getattr(import_module("snowballstemmer"), f"{language.title()}Stemmer")()
    stem: str = stemmer.stemWord(word.decode("utf-8", "surrogateescape"))
    return stem.encode("utf-8", "surrogateescape")


def is_stem(term: bytes) -> bool:
    """Return whether a term of a TEXT field is the stem of the word before it."""
    return term.startswith(STEM_MARK)


def stem_of(language: str, word: bytes) -> bytes:
    """Return the stem of a word, without the mark."""
    return _snowball_stem(language, word) if len(word) <= MAX_STEMMED_WORD_BYTES else word


class DocumentStems:
    """Stems the texts of one document."""

    def __init__(self, language: str, charge: Callable[[int], None] | None) -> None:
        """`charge` receives the bytes of words before they are stemmed, whether or not they are cached."""
        self._language, self._charge = language, charge
        self._terms: dict[bytes, tuple[bytes, ...]] = {}
        self._remaining_bytes = MAX_DOCUMENT_STEMMED_BYTES

    def added_to(self, words: list[bytes]) -> list[bytes]:
        """Return the words, each followed by its stem if that differs. Raise `CommandError` at the limit."""
        terms = self._terms
        new = [
            word
            for word in set(words).difference(terms)
            if MIN_STEMMED_WORD_BYTES <= len(word) <= MAX_STEMMED_WORD_BYTES
        ]
        size = sum(map(len, new))
        self._remaining_bytes -= size
        if self._remaining_bytes < 0:
            raise over_limit(b"the length of the words to stem", MAX_DOCUMENT_STEMMED_BYTES)
        if self._charge is not None:
            self._charge(size)
        for word in new:
            stem = stem_of(self._language, word)
            terms[word] = (word,) if stem == word else (word, STEM_MARK + stem)
        return [term for word in words for term in terms.get(word) or (word,)]
