"""Parses points in time."""

import re
from contextlib import suppress
from datetime import UTC, datetime  # noqa: TID251 - only parses; the caller passes the time in
from fractions import Fraction

from comity.parsing.scalars import InvalidValueError, parse_duration

_EPOCH_SECONDS = re.compile(r"@?([0-9]{9,10}(?:\.[0-9]{1,9})?)")
"""Matches Unix seconds. It needs at least nine digits, because eight are a date, such as 20261217."""
_EPOCH_MILLISECONDS = re.compile(r"@?([0-9]{13})")
_EXAMPLES = "a time such as '2026-12-17 10:31:05 UTC', 1797503465 (epoch seconds) or '10m ago'"


def parse_time_ms(text: str, now_ms: int) -> int:
    """Return Unix milliseconds for an ISO 8601 time (UTC by default), an epoch time, `10m ago` or `now`."""
    word = text.strip().upper()
    if word == "NOW":
        return now_ms
    if found := _EPOCH_SECONDS.fullmatch(word):
        return int(Fraction(found[1]) * 1000)
    if found := _EPOCH_MILLISECONDS.fullmatch(word):
        return int(found[1])
    with suppress(ValueError, OverflowError):
        if word.endswith("AGO") or word.startswith("-"):
            age = word.removesuffix("AGO") if word.endswith("AGO") else word.removeprefix("-")
            return max(0, now_ms - int(parse_duration(age, "ms", needs_unit=True)))
        local = word.removesuffix("UTC").removesuffix("GMT").rstrip()
        moment = datetime.fromisoformat(local)
        if local == word or not moment.utcoffset():
            return round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000)
    raise InvalidValueError(text, _EXAMPLES)


def parse_start_ms(text: str, now_ms: int) -> int:
    """Return the start of a period that ends now, given as its length or as a time."""
    for form in (text, f"{text} ago"):
        with suppress(InvalidValueError):
            return parse_time_ms(form, now_ms)
    raise InvalidValueError(text, f"a duration such as 10m, or {_EXAMPLES}")
