"""The options of a search that decide how its words match."""

from dataclasses import dataclass

from comity.store.compat.arguments import integer_at_least
from comity.store.search.options import Options, unsupported
from comity.store.search.query import ANY_SPACING, Spacing
from comity.store.search.text.languages import language_of
from comity.store.state.index_definition import Definition

TEXT_OPTIONS = frozenset({b"LANGUAGE", b"VERBATIM", b"NOSTOPWORDS", b"SLOP", b"INORDER"})


def slop_of(text: bytes, error: bytes) -> int | None:
    """Return a slop, or None for -1, which sets none."""
    return None if text == b"-1" else integer_at_least(text, error)


@dataclass
class TextOptions:
    """The values of `TEXT_OPTIONS`."""

    language: str = ""
    is_verbatim: bool = False
    ignores_stop_words: bool = True
    spacing: Spacing = ANY_SPACING

    def read(self, name: bytes, options: Options) -> None:
        """Read what follows the name of one of them."""
        match name:
            case b"LANGUAGE":
                self.language = language_of(options.value(name), b"No such language")
            case b"VERBATIM":
                self.is_verbatim = True
            case b"NOSTOPWORDS":
                self.ignores_stop_words = False
            case b"SLOP":
                error = b"Bad arguments for SLOP: Could not convert argument to expected type"
                self.spacing = self.spacing._replace(slop=slop_of(options.value(name), error))
            case b"INORDER":
                self.spacing = self.spacing._replace(is_ordered=True)

    def stemming_language(self, definition: Definition) -> str:
        """Return the language in which the words of the query are stemmed, or "" if they are not."""
        if self.is_verbatim:
            return ""
        if definition.analysis == "redis":
            return self.language or definition.language
        if self.language:
            raise unsupported(b"LANGUAGE on an index without stems", b"create the index with LANGUAGE")
        return ""
