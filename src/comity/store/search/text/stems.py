"""How stems are stored. Among the words of a text, each stem follows its word, and starts with a mark.

So a stem is a term like any other, and no stemmer is needed to remove or to test a document.
"""

import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import pairwise

from comity.store.search.limits import MAX_STEMMED_WORD_BYTES
from comity.store.search.options import over_limit
from comity.store.search.text.snowball import load_stemmer

MIN_STEMMED_WORD_BYTES = 4
"""As in Redis, a shorter word of a document has no stem, whereas one of a query has."""
CACHED_STEMS = 65_536
STEM_MARK = b"\x01"
"""No word contains a control character."""

Stemmer = Callable[[str, list[bytes]], Iterable[bytes]]
"""Takes the place of `stems_of`, to count or to avoid its work."""

_may_change_in_english = re.compile(rb"['Y]|(?:[sey]|ed|ing|[cglt]i|[aul]l|ism|ion|er|tor|ic|nt)\Z").search
"""Every rule of the English algorithm needs an apostrophe or one of these endings."""


@lru_cache(CACHED_STEMS)
def _snowball_stem(language: str, word: bytes) -> bytes:
    # The package's `stemmer` would prefer any PyStemmer.
    algorithm = getattr(load_stemmer(), f"{language.title()}Stemmer")
    if language == "english" and not _may_change_in_english(word):
        return word
    stem: str = algorithm().stemWord(word.decode("utf-8", "surrogateescape"))
    return stem.encode("utf-8", "surrogateescape")


def is_stem(term: bytes) -> bool:
    """Return whether a term of a TEXT field is the stem of the word before it."""
    return term.startswith(STEM_MARK)


def stem_of(language: str, word: bytes) -> bytes:
    """Return the stem of a word, without the mark."""
    return _snowball_stem(language, word) if len(word) <= MAX_STEMMED_WORD_BYTES else word


def stems_of(language: str, words: list[bytes]) -> list[bytes]:
    """Return the stem of each word."""
    return [stem_of(language, word) for word in words]


def unstemmed(_language: str, words: list[bytes]) -> list[bytes]:
    """Return the words. This `Stemmer` is for a caller that does not use the terms of a document."""
    return words


def stems_in(texts: Iterable[list[bytes]]) -> dict[bytes, bytes]:
    """Return the stem that `DocumentStems` gave each word of some texts."""
    return {
        term: following.removeprefix(STEM_MARK) if is_stem(following) else term
        for terms in texts
        for term, following in dict(pairwise([*terms, b""])).items()
        if not is_stem(term)
    }


class DocumentStems:
    """Stems the texts of one document."""

    def __init__(self, language: str, stemmer: Stemmer, max_bytes: int) -> None:
        self._language, self._stemmer = language, stemmer
        self._terms: dict[bytes, tuple[bytes, ...]] = {}
        self._max_bytes = self._remaining_bytes = max_bytes

    def added_to(self, words: list[bytes]) -> list[bytes]:
        """Return the words, each followed by its stem if that differs. Raise `CommandError` at the limit."""
        terms = self._terms
        new = [
            word
            for word in dict.fromkeys(words)
            if word not in terms and MIN_STEMMED_WORD_BYTES <= len(word) <= MAX_STEMMED_WORD_BYTES
        ]
        self._remaining_bytes -= sum(map(len, new))
        if self._remaining_bytes < 0:
            raise over_limit(b"the length of the words to stem", self._max_bytes)
        for word, stem in zip(new, self._stemmer(self._language, new), strict=True):
            terms[word] = (word,) if stem == word else (word, STEM_MARK + stem)
        return [term for word in words for term in terms.get(word) or (word,)]
