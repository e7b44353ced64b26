"""Redis-compatible argument parsing and argument errors."""

from functools import lru_cache

from comity.store.errors import CommandError

INTEGER_MIN = -(1 << 63)
INTEGER_MAX = (1 << 63) - 1

NOT_AN_INTEGER = b"ERR value is not an integer or out of range"
NOT_A_FLOAT = b"ERR value is not a valid float"
OVERFLOW = b"ERR increment or decrement would overflow"
SYNTAX_ERROR_TEXT = b"ERR syntax error"
NO_SUCH_KEY = b"ERR no such key"
WRONG_DATABASE = b"ERR DB index is out of range"

_MAX_INTEGER_CHARACTERS = 20
"""The length of the longest 64-bit integer, including its sign."""


def integer(text: bytes) -> int:
    """Parse a signed 64-bit integer in canonical form: no plus sign, leading zeros or spaces."""
    if len(text) <= _MAX_INTEGER_CHARACTERS:
        try:
            number = int(text)
        except ValueError:
            pass
        else:
            if INTEGER_MIN <= number <= INTEGER_MAX and b"%d" % number == text:
                return number
    raise CommandError(NOT_AN_INTEGER)


recurring_integer = lru_cache(maxsize=256)(integer)
"""Does what `integer` does, faster for an argument that seldom varies, such as a TTL, a count or a limit."""


def is_integer(text: bytes) -> bool:
    """Return whether `integer` accepts the text."""
    try:
        integer(text)
    except CommandError:
        return False
    return True


def integer_at_least(text: bytes, error_text: bytes, minimum: int = 0) -> int:
    """Parse an integer that is at least `minimum`, or raise `CommandError` with the text `error_text`."""
    try:
        number = integer(text)
    except CommandError:
        number = minimum - 1
    if number < minimum:
        raise CommandError(error_text)
    return number


def syntax_error() -> CommandError:
    """Return the error for invalid options."""
    return CommandError(SYNTAX_ERROR_TEXT)


def expiry_error(name: bytes) -> CommandError:
    """Return the error for a TTL that is not positive or overflows 64-bit milliseconds."""
    return CommandError(b"ERR invalid expire time in '%b' command" % name.lower())


def arity_error(name: bytes) -> CommandError:
    """Return the error for a wrong number of arguments to the command `name`."""
    return CommandError(b"ERR wrong number of arguments for '%b' command" % name.lower())
