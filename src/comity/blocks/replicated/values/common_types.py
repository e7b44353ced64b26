"""The encodings that need no registration: of the standard library, pydantic, and the clocks and CRDTs.

Their names and what they return are stored, so neither may change. A package is imported only once one of its
values occurs.
"""

import datetime
import functools
import ipaddress
import pathlib
import re
from collections.abc import Callable, Iterator
from importlib import import_module
from operator import attrgetter, methodcaller
from typing import Any

from msgspec import structs

from comity.blocks.replicated.encodings import Encoding, NamedEncoding

_Encodings = Iterator[Encoding[Any]]
_SEASONS = [datetime.date(year, month, 15) for year in (1970, 2000, 2030) for month in (1, 7)]


def _from_parts(cls: type, parts: Callable[[Any], object], *, frozen: bool = True) -> Encoding[Any]:
    return Encoding(cls, parts, lambda stored: cls(*stored), frozen=frozen)


def _standard() -> _Encodings:
    cls: Any
    for cls in (
        *(ipaddress.IPv4Address, ipaddress.IPv4Interface, ipaddress.IPv4Network),
        *(ipaddress.IPv6Address, ipaddress.IPv6Interface, ipaddress.IPv6Network),
    ):
        yield Encoding(cls, _address_text, cls, frozen=True)
    for cls in (pathlib.PosixPath, pathlib.PurePosixPath, pathlib.PureWindowsPath):
        yield Encoding(cls, str, cls, frozen=True)
    yield Encoding(re.Pattern, attrgetter("pattern", "flags"), lambda parts: re.compile(*parts), frozen=True)
    yield _from_parts(slice, attrgetter("start", "stop", "step"))


def _address_text(value: Any) -> str:
    """Like `str`, whose text for an IPv4-mapped address depends on the version of Python."""
    address = getattr(value, "network_address", value)
    if mapped := getattr(address, "ipv4_mapped", None):
        return re.sub(r"^[^%/]*", f"::ffff:{mapped}", str(value))
    return str(value)


def _pydantic() -> _Encodings:
    pydantic, core = import_module("pydantic"), import_module("pydantic_core")
    exported = [getattr(pydantic, name) for name in pydantic.__all__ if name.endswith(("Url", "Dsn"))]
    for cls in (core.Url, core.MultiHostUrl, *exported):
        if isinstance(cls, type):  # Before pydantic 2.10, most are annotations of the first two.
            yield Encoding(cls, str, functools.partial(_url, cls), frozen=True)
    for name in ("Secret", "SecretBytes", "SecretStr"):
        if cls := getattr(pydantic, name, None):
            yield Encoding(cls, methodcaller("get_secret_value"), cls, frozen=True)
    if cls := getattr(pydantic, "PaymentCardNumber", None):
        yield Encoding(cls, str, cls, frozen=True)
    yield Encoding(pydantic.ByteSize, int, pydantic.ByteSize, frozen=True)
    yield _from_parts(pydantic.NameEmail, attrgetter("name", "email"), frozen=False)


def _url(cls: type, text: str) -> object:
    if str(url := cls(text)) != text:
        adapter = import_module("pydantic").TypeAdapter(cls, config={"url_preserve_empty_path": True})
        url = adapter.validate_python(text)
    if str(url) != text:
        raise ValueError(f"a {cls.__name__} changes when it is parsed again")
    return url


def _times() -> _Encodings:
    from comity import clocks

    yield Encoding(clocks.Causality, attrgetter("name"), lambda name: clocks.Causality[name], frozen=True)
    for cls in (
        *(clocks.Dot, clocks.DottedVersion, clocks.HybridTime),
        *(clocks.LamportTime, clocks.VectorClock, clocks.VersionSet),
    ):
        yield _from_parts(cls, structs.astuple)


def _blocks() -> _Encodings:
    from comity.blocks import clocks, crdts

    vector = clocks.VectorTime
    yield Encoding(vector, lambda time: tuple(time.items()), lambda items: vector(dict(items)), frozen=True)
    cls: Any
    for cls in (
        *(clocks.HybridClock, clocks.LamportClock, clocks.VectorClock),
        *(crdts.EventualStore, crdts.LWWRegister, crdts.ORMap, crdts.ORSet, crdts.PNCounter),
    ):
        yield Encoding(cls, cls._to_parts, cls._from_parts)


_FAMILIES: dict[str, tuple[tuple[str, ...], Callable[[], _Encodings]]] = {
    "python": (("builtins.", "ipaddress.", "pathlib.", "re."), _standard),
    "pydantic": (("pydantic.", "pydantic_core."), _pydantic),
    "clocks": (("comity.clocks.",), _times),
    "blocks": (("comity.blocks.",), _blocks),
}
"""The prefix of stored names -> the modules of the classes, and their encodings."""


@functools.cache
def _family(prefix: str) -> dict[str, Encoding[Any]]:
    try:
        return {each.cls.__name__: each for each in _FAMILIES[prefix][1]()}
    except ImportError:
        return {}


def by_name(name: str) -> NamedEncoding | None:
    """Return the encoding with a stored name, if its package is installed."""
    prefix, _, rest = name.partition(":")
    found = _family(prefix).get(rest) if prefix in _FAMILIES else None
    return None if found is None else NamedEncoding(name, found)


def by_class(kind: type) -> NamedEncoding | None:
    """Return the encoding of a class, if it has one."""
    for prefix, (modules, _) in _FAMILIES.items():
        if f"{kind.__module__}.".startswith(modules):
            found = by_name(f"{prefix}:{kind.__name__}")
            return found if found and found.encoding.cls is kind else None
    return None


def fixed_zone(zone: datetime.tzinfo, *moments: datetime.datetime) -> datetime.timezone:
    """Return the `timezone` that stands for a parser's own zone. Raises `TypeError` if its offset varies."""
    noon = datetime.time(12, tzinfo=zone)
    samples = moments or [datetime.datetime.combine(day, noon) for day in _SEASONS]
    try:
        offset, name = zone.utcoffset(None), zone.tzname(None)
        if offset is not None and all(each.utcoffset() == offset for each in samples):
            plain = datetime.timezone(offset)
            return plain if name is None or name == plain.tzname(None) else datetime.timezone(offset, name)
    except Exception as error:
        raise _varying(zone) from error
    raise _varying(zone)


def _varying(zone: datetime.tzinfo) -> TypeError:
    return TypeError(
        f"a time zone of type {type(zone).__qualname__} has no fixed offset and name; use a ZoneInfo, or "
        "pass an Encoding for it in `types`"
    )
