"""The functions of Unix times in seconds. They use UTC, and give a null for a value that is no time."""

import re
from calendar import timegm
from collections.abc import Callable, Mapping
from contextlib import suppress
from time import gmtime, strftime, strptime, struct_time  # noqa: TID251 - these calls read no clock
from types import MappingProxyType

from comity.store.search.expressions.values import VALUE_BYTES, Meter, Plain, as_number
from comity.store.search.options import over_limit, unsupported

MAX_FORMAT_BYTES = 256
MAX_PARSED_FORMATS = 16
"""The different formats in one evaluation. `strptime` compiles each, which takes up to a millisecond."""
MAX_DATE_BYTES = 1023
MAX_SECONDS = 1 << 55
DAY_S = 86_400

_DIRECTIVE = re.compile(r"%.", re.DOTALL)
_SPELLED_OUT = {"%F": "%Y-%m-%d", "%T": "%H:%M:%S", "%D": "%m/%d/%y", "%R": "%H:%M", "%e": "%d", "%h": "%b"}
_PARSED = frozenset("%" + letter for letter in "aAbBdHIjmMpSyYzZ%")

PARTS: Mapping[bytes, Callable[[int, struct_time], int]] = MappingProxyType(
    {
        b"minute": lambda seconds, _: seconds - seconds % 60,
        b"hour": lambda seconds, _: seconds - seconds % 3600,
        b"day": lambda seconds, _: seconds - seconds % DAY_S,
        b"month": lambda seconds, date: seconds - seconds % DAY_S - (date.tm_mday - 1) * DAY_S,
        b"year": lambda _, date: date.tm_year,
        b"dayofweek": lambda _, date: (date.tm_wday + 1) % 7,
        b"dayofmonth": lambda _, date: date.tm_mday,
        b"dayofyear": lambda _, date: date.tm_yday - 1,
        b"monthofyear": lambda _, date: date.tm_mon - 1,
    }
)


def part_of(name: bytes, value: Plain) -> float | None:
    """Return one of the `PARTS` of a time."""
    if (seconds := as_number(value)) is None or not 0 <= seconds < MAX_SECONDS:
        return None
    return float(PARTS[name](int(seconds), gmtime(int(seconds))))


def _expanded(meter: Meter, layout: bytes, replacements: Mapping[str, str]) -> str:
    if len(layout) > MAX_FORMAT_BYTES:
        raise over_limit(b"the length of a time format", MAX_FORMAT_BYTES)
    meter.add(8 * VALUE_BYTES * len(layout))
    return _DIRECTIVE.sub(lambda found: replacements.get(found[0], found[0]), layout.decode(errors="replace"))


def format_time(meter: Meter, value: Plain, layout: bytes = b"%FT%TZ") -> bytes | None:
    """Return a time as C's `strftime` writes it."""
    if (seconds := as_number(value)) is None or not abs(seconds) < MAX_SECONDS or b"\0" in layout:
        return None
    text = strftime(_expanded(meter, layout, {"%s": str(int(seconds))}), gmtime(int(seconds))).encode()
    return text if 0 < len(text) <= MAX_DATE_BYTES else None


def parse_time(meter: Meter, text: bytes, layout: bytes) -> float | None:
    """Read a time. Like C's `strptime`, ignore what follows it, and take a missing day as day 0."""
    expanded, date = _expanded(meter, layout, _SPELLED_OUT), text[:MAX_FORMAT_BYTES].decode(errors="replace")
    meter.time_formats.add(layout)
    if len(meter.time_formats) > MAX_PARSED_FORMATS:
        raise over_limit(b"the number of time formats that an expression parses", MAX_PARSED_FORMATS)
    seen: set[str] = set()
    for directive in _DIRECTIVE.findall(expanded):
        if directive not in _PARSED or directive in seen - {"%%"}:
            raise unsupported(b"this %b in parsetime" % directive.encode(), b"store a Unix time")
        seen.add(directive)
    for end in range(len(date), 0, -1):
        meter.add(64 * VALUE_BYTES)
        if end == len(date) or not date[end - 1 : end + 1].isdigit():
            with suppress(ValueError, IndexError):
                seconds = timegm(strptime(date[:end].lstrip(), expanded.lstrip()))
                return float(seconds - DAY_S * seen.isdisjoint(("%d", "%j")))
    return None
