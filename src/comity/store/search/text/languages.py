"""The languages that words can be stemmed in, and Redis's default stop words."""

from comity.store.errors import CommandError
from comity.store.search.options import unsupported

_LANGUAGES = """
arabic armenian basque catalan danish dutch english finnish french german greek hindi hungarian indonesian
irish italian lithuanian nepali norwegian portuguese romanian russian serbian spanish swedish tamil turkish
yiddish
"""
LANGUAGES = tuple(_LANGUAGES.split())

_STOP_WORDS = b"""
a an and are as at be but by for if in into is it no not of on or such that the their then there these they
this to was will with
"""
DEFAULT_STOP_WORDS = tuple(_STOP_WORDS.split())
"""They are sorted, and apply in every language."""


def language_of(name: bytes, error: bytes) -> str:
    """Return the language that a client names, or raise `error`."""
    language = name.lower().decode("latin-1")
    if language == "chinese":
        raise unsupported(b"LANGUAGE chinese", b"put spaces between the words")
    if language not in LANGUAGES:
        raise CommandError(error)
    return language
