"""Reads the options of FT.CREATE and FT.SEARCH, and words their errors."""

import re
from collections.abc import Sequence

from comity.store.compat.arguments import integer_at_least
from comity.store.errors import CommandError
from comity.store.search.tokens import number_of

NO_PHONETICS = b"use stemming or fuzzy words"
NO_GEO = b"keep points in a GEO field, and search by radius"

_MAX_SHOWN_BYTES = 64


def shown(text: bytes) -> bytes:
    """Return the start of a client's text, fit for an error reply."""
    return re.sub(rb"[\0-\x1f]", b" ", text[:_MAX_SHOWN_BYTES]).decode("utf-8", "ignore").encode()


def unsupported(name: bytes, advice: bytes) -> CommandError:
    """Return the error for a feature of Redis that comity lacks."""
    return CommandError(b"ERR %b is not supported; %b" % (shown(name), advice))


def over_limit(what: bytes, limit: int) -> CommandError:
    """Return the error for exceeding one of `limits`."""
    return CommandError(b"ERR %b exceeds the maximum of %d" % (what, limit))


class Options:
    """The arguments of a command that have not been read yet. `name` is the option that errors mention."""

    def __init__(self, args: Sequence[bytes], start: int = 0) -> None:
        self._args = args
        self._position = start

    def __bool__(self) -> bool:
        return self._position < len(self._args)

    @property
    def remaining(self) -> int:
        """The number of arguments."""
        return len(self._args) - self._position

    def accept(self, *keywords: bytes) -> bytes:
        """Read and return the next argument if it is one of some upper-case keywords, or else return b""."""
        if self and (word := self._args[self._position].upper()) in keywords:
            self._position += 1
            return word
        return b""

    def value(self, name: bytes) -> bytes:
        """Read any argument."""
        if not self:
            raise CommandError(b"Bad arguments for %b: Expected an argument, but none provided" % shown(name))
        self._position += 1
        return self._args[self._position - 1]

    def count(self, name: bytes, limit: int | None = None) -> int:
        """Read an integer that is not negative."""
        error = b"Bad arguments for %b: Could not convert argument to expected type" % shown(name)
        number = integer_at_least(self.value(name), error)
        if limit is not None and number > limit:
            raise over_limit(name, limit)
        return number

    def number(self, name: bytes) -> float:
        """Read a decimal number."""
        if (number := number_of(self.value(name))) is None:
            raise CommandError(
                b"Bad arguments for %b: Could not convert argument to expected type" % shown(name)
            )
        return number

    def values(self, name: bytes, limit: int | None = None) -> Sequence[bytes]:
        """Read a count, and that many arguments."""
        count = self.count(name, limit)
        if count > self.remaining:
            raise CommandError(b"Bad arguments for %b: fewer than %d arguments follow" % (shown(name), count))
        self._position += count
        return self._args[self._position - count : self._position]

    def unknown(self) -> CommandError:
        """Return the error for the argument that was read last. Redis counts from the query."""
        word = shown(self._args[self._position - 1])
        return CommandError(b"Unknown argument `%b` at position %d for <main>" % (word, self._position - 3))
