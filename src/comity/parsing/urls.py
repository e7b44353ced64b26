"""Parses Redis URLs: `SCHEME://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE?OPTION=VALUE`.

The errors never quote credentials, or the value of an option that is a secret.
"""

import re
from collections.abc import Callable, Collection, Mapping
from difflib import get_close_matches
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

from comity.parsing.addresses import host_error, join_address
from comity.parsing.scalars import InvalidValueError, parse_boolean, parse_duration, parse_size

REDIS_PORT = 6379
"""The port for an address that has none."""
TLS_BY_SCHEME = {"redis": False, "valkey": False, "rediss": True, "valkeys": True}
"""Whether each URL scheme selects TLS."""
_QUERY_START = re.compile(r"\?(?=\w+=)")
"""Matches a `?` that is followed by `NAME=`, and so may start the query."""
_LOCATION = re.compile(r"(?:[\w.-]+|\[[^\]]+\])(?::\d+)?(?:,[^/]*)?(?:/\d*)?")
"""Matches the part of a URL between the credentials and the query: the hosts and the database."""


class UrlError(ValueError):
    """An invalid URL, or one with an option that cannot be honored."""


class RedisUrl(NamedTuple):
    """The parts of a Redis URL. `addresses` are HOST:PORT, with brackets around an IPv6 host."""

    addresses: tuple[str, ...]
    secure: bool
    """Whether to use TLS."""
    user: str
    password: str
    database: int
    options: Mapping[str, Any]
    """The remaining query options as keywords of `redis.Redis`. A caller honors or rejects each of them."""


def _whole_number(text: str) -> int:
    if not re.fullmatch("[0-9]{1,9}", text.strip()):
        raise InvalidValueError(text, "a whole number such as 2")
    return int(text)


def _seconds(text: str) -> float:
    return float(parse_duration(text, "s"))


def _certificate_requirement(text: str) -> str:
    word = text.lower().removeprefix("cert_")
    if word not in ("required", "optional", "none"):
        raise InvalidValueError(text, "required, optional or none")
    return word


OPTION_PARSERS: Mapping[str, Callable[[str], Any]] = {
    **dict.fromkeys(("db", "protocol", "max_connections", "ssl_min_version"), _whole_number),
    **dict.fromkeys(
        ("socket_timeout", "socket_connect_timeout", "health_check_interval", "timeout"), _seconds
    ),
    **dict.fromkeys(
        ("socket_keepalive", "retry_on_timeout", "decode_responses", "single_connection_client"),
        parse_boolean,
    ),
    **dict.fromkeys(
        ("ssl", "ssl_check_hostname", "ssl_validate_ocsp", "ssl_validate_ocsp_stapled", "legacy_responses"),
        parse_boolean,
    ),
    "socket_read_size": parse_size,
    "ssl_cert_reqs": _certificate_requirement,
}
"""The parser of each option of redis-py that is a number, a boolean or a choice. The others stay text."""


def parse_query(query: str) -> dict[str, Any]:
    """Return the options in a URL's query. As in redis-py, an option with an empty value is unset."""
    if any(part and "=" not in part for part in query.split("&")):
        raise UrlError("each option must be NAME=VALUE, such as ?socket_timeout=5")
    options: dict[str, Any] = {}
    for name, text in parse_qsl(query):
        try:
            value = OPTION_PARSERS.get(name, str)(text)
        except InvalidValueError as error:
            raise UrlError(error.about(f"the option {name}")) from None
        if options.setdefault(name, value) != value:
            raise UrlError(f"the option {name!r} has two values; keep one")
    return options


def parse_database(path: str) -> int:
    """Return the database number in a URL's path, or 0 if the path is empty."""
    try:
        return _whole_number(unquote(path).strip("/") or "0")
    except InvalidValueError:
        raise UrlError("the path is not a database number, as in redis://HOST:PORT/2") from None


def require_supported(options: Collection[str], supported: Collection[str]) -> None:
    """Raise `UrlError` for the first option that is not in `supported`."""
    for name in options:
        if name not in supported:
            close = get_close_matches(name[:100], supported, 1, 0.8)
            advice = f"did you mean {close[0]!r}?" if close else "remove it"
            raise UrlError(f"the option {name[:100]!r} is not supported here; {advice}")


def require_tls_for(options: Collection[str], *, secure: bool) -> None:
    """Raise `UrlError` if a connection without TLS has a TLS option, which would have no effect."""
    for name in options:
        if name.startswith("ssl_") and not secure:
            raise UrlError(f"the option {name!r} needs TLS; use rediss:// or valkeys://")


def parse_url(url: str, supported: Collection[str]) -> RedisUrl:
    """Parse a URL, whose scheme may be omitted. Raise `UrlError` if it is invalid.

    `supported` names the options that the caller honors, apart from `db`, `username`, `password` and `ssl`.
    """
    scheme, separator, rest = url.strip().partition("://")
    if not separator:
        scheme, rest = "redis", scheme
    if scheme.lower() not in TLS_BY_SCHEME:
        raise UrlError("it must be redis://HOST:PORT, or rediss:// with TLS (or valkey:// and valkeys://)")
    userinfo, location, query = _split(rest)
    hosts, _, path = location.partition("/")
    options = parse_query(query)
    require_supported(options, [*supported, "db", "username", "password", "ssl"])
    user, colon, password = userinfo.partition(":")
    query_user, query_password = options.pop("username", ""), options.pop("password", "")
    for name, first, second in (("username", user, query_user), ("password", password, query_password)):
        if first and second and unquote(first) != second:
            raise UrlError(f"{name} has two values; give it once")
    if (user and not colon and not query_password) or (query_user and not (password or query_password)):
        raise UrlError("it has a user without a password; use rediss://USER:PASSWORD@HOST:PORT")
    secure = TLS_BY_SCHEME[scheme.lower()]
    if secure and options.get("ssl") is False:
        raise UrlError("the option ssl contradicts the scheme; use redis:// for a connection without TLS")
    secure = options.pop("ssl", secure)
    require_tls_for(options, secure=secure)
    database = options.pop("db", parse_database(path))
    if path.strip("/") and database != parse_database(path):
        raise UrlError("db has two values; give it once")
    addresses = tuple(_address(part.strip()) for part in hosts.split(",") if part.strip())
    if not addresses:
        raise UrlError("it must be redis://HOST:PORT")
    return RedisUrl(
        addresses, secure, unquote(user) or query_user, unquote(password) or query_password, database, options
    )


def _split(rest: str) -> tuple[str, str, str]:
    """Split what follows the scheme into credentials, hosts with the path, and the query.

    Both a password and the query may have an unescaped `?` or `@`. The query starts at the first `?NAME=`
    that follows an address.
    """
    for start in _QUERY_START.finditer(rest):
        userinfo, _, location = rest[: start.start()].rpartition("@")
        if _LOCATION.fullmatch(location):
            return userinfo, location, rest[start.end() :]
    userinfo, _, after = rest.rpartition("@")
    location, _, query = after.partition("?")
    return userinfo, location, query


def reject_bare_number(address: str) -> None:
    """Raise `UrlError` if an address is only a number, which the resolver would read as an IPv4 address."""
    if re.fullmatch("[0-9]+", number := address.strip()):
        example = f"127.0.0.1:{number}" if len(number) <= 5 and 0 < int(number) < 65536 else "127.0.0.1:7001"
        raise UrlError(f"{number[:100]!r} is not host:port; add a host, such as {example}")


def _address(part: str) -> str:
    """Return an address as HOST:PORT, with the default port if it has none. Raise `UrlError` if it is
    invalid.
    """
    reject_bare_number(part)
    host, colon, port = part.rpartition(":")
    if not colon or part.endswith("]"):
        host, port = part, str(REDIS_PORT)
    if not host or not re.fullmatch("[0-9]{1,9}", port) or not 0 < int(port) < 65536:
        raise UrlError(f"it must be redis://HOST:PORT, and {part!r} is not HOST:PORT")
    if advice := host_error(host):
        raise UrlError(f"{part!r} is not HOST:PORT{advice}")
    return join_address(host, port)
