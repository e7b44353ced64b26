"""The table of functions, with those of numbers, strings and positions. Strings are bytes, as in Redis."""

import math
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from types import MappingProxyType
from typing import NamedTuple

from comity.store.errors import CommandError
from comity.store.search.expressions import dates
from comity.store.search.expressions.values import (
    VALUE_BYTES,
    Items,
    Meter,
    Plain,
    as_integer,
    as_number,
    as_text,
    items_of,
)
from comity.store.search.geo.points import position_of
from comity.store.search.options import shown
from comity.store.types.sorted_sets import geohash

MAX_ARGUMENTS = 256
MAX_SPLIT_PARTS = 1024
"""Redis drops the parts after these."""


class Function(NamedTuple):
    """A function of `Plain` values."""

    call: Callable[..., Plain]
    types: tuple[type, ...] = (object,)
    """The type of each argument that it can have."""
    required: int = 1
    is_metered: bool = False
    """Whether it takes the `Meter` first, because it can cost more than a pass over its arguments."""


def _numeric(compute: Callable[[float], float], value: Plain) -> float:
    if (number := as_number(value)) is None:
        return math.nan
    try:
        return float(compute(number))
    except OverflowError:
        return math.copysign(math.inf, number)
    except ValueError:
        return math.nan if number else -math.inf


def _to_number(value: Plain) -> float:
    if (number := as_number(value)) is None:
        raise CommandError(b"to_number: cannot convert string '%b'" % shown(as_text(value)))
    return number


def _substring(text: bytes, offset: float, length: float) -> bytes:
    start = as_integer(offset)
    return b"" if start < -len(text) else text[start:][: as_integer(length)]


def _occurrences(meter: Meter, text: bytes, part: bytes) -> float:
    if len(part) <= 1:
        return float(text.count(part))
    count, at = 0.0, -1
    while (at := text.find(part, at + 1)) >= 0:
        meter.add(2 * VALUE_BYTES + len(part))
        count += 1
    return count


def _format(meter: Meter, layout: bytes, *values: Plain) -> bytes:
    remaining = list(reversed(values))

    def replace(found: re.Match[bytes]) -> bytes:
        meter.add(2 * VALUE_BYTES)
        if found[0] == b"%%":
            return b"%"
        if found[0] != b"%s":
            raise CommandError(b"Unknown format specifier passed")
        if not remaining:
            raise CommandError(b"Not enough arguments for format")
        return b"(null)" if (value := remaining.pop()) is None else as_text(value)

    return re.sub(rb"%.?", replace, layout)


def _split(meter: Meter, text: bytes, separators: bytes = b",", padding: bytes = b" ") -> Items:
    meter.add(len(text) * (2 + len(padding) // VALUE_BYTES))  # It translates, splits and strips.
    parts = [text]
    if first := separators[:1]:
        text = text.translate(bytes.maketrans(separators, first * len(separators)))
        meter.add(VALUE_BYTES * text.count(first))
        parts = text.split(first)
    return items_of(list(islice(filter(None, (part.strip(padding) for part in parts)), MAX_SPLIT_PARTS)))


def _position(values: Iterator[Plain]) -> tuple[float, float] | None:
    """Read a longitude and a latitude, or one string with both."""
    if (longitude := as_number(first := next(values, None))) is None:
        return position_of(as_text(first))
    return None if (latitude := as_number(next(values, None))) is None else (longitude, latitude)


def _distance_m(*values: Plain) -> float:
    remaining = iter(values)
    if (one := _position(remaining)) is None or (other := _position(remaining)) is None:
        return math.nan
    try:
        return math.floor(100 * geohash.distance(one, other) + 0.5) / 100
    except ValueError, OverflowError:
        return math.nan


FUNCTIONS: Mapping[bytes, Function] = MappingProxyType(
    {
        b"abs": Function(partial(_numeric, math.fabs)),
        b"ceil": Function(partial(_numeric, math.ceil)),
        b"exp": Function(partial(_numeric, math.exp)),
        b"floor": Function(partial(_numeric, math.floor)),
        b"log": Function(partial(_numeric, math.log)),
        b"log2": Function(partial(_numeric, math.log2)),
        b"sqrt": Function(partial(_numeric, math.sqrt)),
        b"to_number": Function(_to_number),
        b"to_str": Function(as_text),
        b"exists": Function(lambda _: 1.0),  # The parser handles a property, which alone can be missing.
        b"lower": Function(lambda text: text.lower() if isinstance(text, bytes) else None),
        b"upper": Function(lambda text: text.upper() if isinstance(text, bytes) else None),
        b"strlen": Function(lambda text: float(len(text)), (bytes,)),
        b"startswith": Function(lambda text, start: float(text.startswith(start)), (bytes, bytes), 2),
        b"substr": Function(_substring, (bytes, float, float), 3),
        b"contains": Function(_occurrences, (bytes, bytes), 2, is_metered=True),
        b"format": Function(_format, (bytes, *[object] * MAX_ARGUMENTS), is_metered=True),
        b"split": Function(_split, (bytes, bytes, bytes), is_metered=True),
        b"geodistance": Function(_distance_m, (object,) * 4, 2),
        b"timefmt": Function(dates.format_time, (object, bytes), is_metered=True),
        b"parsetime": Function(dates.parse_time, (bytes, bytes), 2, is_metered=True),
        **{name: Function(partial(dates.part_of, name)) for name in dates.PARTS},
    }
)
