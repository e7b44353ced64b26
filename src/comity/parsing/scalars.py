"""Parses sizes, durations, booleans and log levels. Units and words are case-insensitive."""

import re
from collections.abc import Mapping
from fractions import Fraction

MAX_VALUE_CHARS = 100
"""A longer text is rejected before any arithmetic."""

SIZE_UNITS: Mapping[str, int] = {
    **dict.fromkeys(("b", "byte", "bytes"), 1),
    # As in redis.conf, 1g is 1000^3 bytes and 1gb is 1024^3. Kubernetes also reads 1G as 1000^3.
    **{prefix: 1000**power for power, prefix in enumerate("kmgt", 1)},
    **{prefix + end: 1024**power for power, prefix in enumerate("kmgt", 1) for end in ("b", "i", "ib")},
}
"""The bytes in each unit."""
DURATION_UNITS: Mapping[str, int] = {
    name: nanoseconds
    for nanoseconds, symbols, words in (
        (1, ["ns"], ["nanosecond"]),
        (10**3, ["us", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s"], ["usec", "microsecond"]),
        (10**6, ["ms"], ["msec", "millisecond"]),
        (10**9, ["s"], ["sec", "second"]),
        (60 * 10**9, ["m"], ["min", "minute"]),
        (3600 * 10**9, ["h"], ["hr", "hour"]),
        (86_400 * 10**9, ["d"], ["day"]),
        (7 * 86_400 * 10**9, ["w"], ["week"]),
    )
    for name in (*symbols, *words, *(word + "s" for word in words))
}
"""The nanoseconds in each unit."""
_BOOLEANS = {
    **dict.fromkeys(("yes", "true", "on", "1", "y", "t"), True),
    **dict.fromkeys(("no", "false", "off", "0", "n", "f"), False),
}
_LOG_LEVELS = {
    **dict.fromkeys(("debug", "verbose", "trace"), "debug"),
    **dict.fromkeys(("info", "notice"), "info"),
    **dict.fromkeys(("warning", "warn"), "warning"),
    **dict.fromkeys(("error", "critical", "fatal"), "error"),
}
_NUMBER = r"(?:[0-9]+(?:_[0-9]+)*(?:\.[0-9]*)?|\.[0-9]+)(?:e[+-]?[0-9]{1,2})?"
_SIZE = re.compile(rf"({_NUMBER})\s*([a-z]*)")
_DURATION_PART = re.compile(rf"({_NUMBER})\s*([^\W\d_]+)\s*")
"""Matches one number and its unit, such as the `1h` of `1h30m`."""


class InvalidValueError(ValueError):
    """A text is not a value of the expected kind. `expected` describes that kind, with an example."""

    def __init__(self, text: str, expected: str) -> None:
        super().__init__(text, expected)
        self.shown = repr(text if len(text) <= MAX_VALUE_CHARS else text[:MAX_VALUE_CHARS] + "...")
        """The rejected text, quoted and shortened for messages."""
        self.expected = expected

    def __str__(self) -> str:
        return f"{self.shown} is not {self.expected}"

    def about(self, name: str) -> str:
        """Return the message for the setting or flag that had the value."""
        return f"{name} is {self.shown}; it must be {self.expected}"


def _normalized(text: str) -> str:
    """Return the text stripped and in lower case, or "" if it exceeds `MAX_VALUE_CHARS`."""
    return text.strip().lower() if len(text) <= MAX_VALUE_CHARS else ""


def parse_size(text: str, unit: str = "b") -> int:
    """Return a size such as `1GiB` as a number of `unit`, rounded down. A bare number is in that unit."""
    found = _SIZE.fullmatch(_normalized(text))
    if found is None or (found[2] or unit) not in SIZE_UNITS:
        raise InvalidValueError(text, "a size such as 64mb or 1GiB")
    if not found[2] and Fraction(found[1]).denominator != 1:  # Most likely the unit was forgotten.
        raise InvalidValueError(text, "a whole number, or a size such as 1.5GiB")
    return Fraction(found[1]) * SIZE_UNITS[found[2] or unit] // SIZE_UNITS[unit]


def parse_duration(text: str, unit: str, *, needs_unit: bool = False) -> Fraction:
    """Return a duration such as `100ms`, `1 second` or `1h30m` as an exact number of `unit`.

    A bare number is in that unit, unless `needs_unit` forbids it.
    """
    rest = _normalized(text)
    if not needs_unit and re.fullmatch(_NUMBER, rest):
        return Fraction(rest)
    total_ns, last_factor = Fraction(0), None
    while found := _DURATION_PART.match(rest):
        factor = DURATION_UNITS.get(found[2])
        if factor is None or (last_factor is not None and factor >= last_factor):
            break
        total_ns += Fraction(found[1]) * factor
        last_factor, rest = factor, rest[found.end() :]
    if rest or last_factor is None:
        raise InvalidValueError(text, "a duration such as 250ms, 30s, 5m or 7d")
    return total_ns / DURATION_UNITS[unit]


def parse_whole_duration(text: str, unit: str, *, needs_unit: bool = False) -> int:
    """Return a duration as a whole number of `unit`. Raise `InvalidValueError` if it is not a whole number.

    It is not rounded, because rounding to 0 would turn many settings off. The exception is that a duration
    written with a unit loses any fraction of a nanosecond if `unit` is "ns".
    """
    amount = parse_duration(text, unit, needs_unit=needs_unit)
    if amount.denominator != 1 and (unit != "ns" or not _normalized(text)[-1].isalpha()):
        raise InvalidValueError(text, f"a multiple of 1{unit}, such as {int(amount) + 1}{unit}")
    return int(amount)


def parse_boolean(text: str) -> bool:
    """Return the meaning of a word such as `yes`, `false`, `on` or `0`."""
    found = _BOOLEANS.get(_normalized(text))
    if found is None:
        raise InvalidValueError(text, "yes or no (or true, false, on, off, 1, 0)")
    return found


def parse_log_level(text: str) -> str:
    """Return `debug`, `info`, `warning` or `error`. The level names of Redis and Python are accepted too."""
    found = _LOG_LEVELS.get(_normalized(text))
    if found is None:
        raise InvalidValueError(text, "debug, info, warning or error")
    return found
