"""Checks the arguments that the clients pass on to redis-py, which would find a mistake late or never.

An argument that cannot work is an error. One that has no effect is a warning, because programs that pass it
have worked in earlier releases.
"""

from __future__ import annotations

import inspect
import math
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import fields
from difflib import get_close_matches
from numbers import Real
from typing import Any
from uuid import UUID

from comity.client.options import Options
from comity.client.topology import DEFAULT_PORT, parse_address
from comity.client.urls import with_port_from_host
from comity.parsing.python_arguments import warn_caller
from comity.parsing.scalars import InvalidValueError, parse_boolean

_RIGHT_FORMS = {
    "url": "use from_url(url)",
    **dict.fromkeys(("address", "addr"), "pass host='HOST:PORT'"),
    **dict.fromkeys(
        ("hosts", "addresses", "endpoints", "servers", "seeds", "startup_nodes", "sentinels"),
        "pass nodes=['HOST:PORT', 'HOST:PORT']",
    ),
    "timeout": "pass call_s=SECONDS for a call with its retries, or socket_timeout=SECONDS for one attempt",
    "consistency": "pass level=, such as level='session'",
    "keyspace": "begin each key with the keyspace's name, as in 'carts:alice'",
    "database": "pass db=",
    "user": "pass username=",
    "tls": "pass ssl=True",
    **dict.fromkeys(("ca", "ca_cert", "ca_certs"), "pass ssl=True and ssl_ca_certs="),
}
"""The advice for keywords that other clients have."""
_POOL_KEYWORDS = ("host", "port", "db", "username", "password", "decode_responses", "socket_timeout")
"""The usual keywords that redis-py takes from `connection_pool` if there is one."""


def checked_keywords(given: dict[str, Any], options: Options) -> dict[str, Any]:
    """Return the keywords for redis-py, with the port split from the host. Raise `ValueError`, or warn."""
    given = with_port_from_host({name: _plain(name, value) for name, value in given.items()})
    if (pool := given.get("connection_pool")) is not None:
        own = getattr(pool, "connection_kwargs", {})
        differing = [name for name in _POOL_KEYWORDS if given.get(name) not in (None, own.get(name))]
        if given.get("ssl") and "SSL" not in getattr(pool, "connection_class", type(pool)).__name__:
            differing.append("ssl")
        _warn_ignored(differing, "connection_pool has its own settings; pass them to the pool")
        return given
    _check_numbers(given)
    _check_options(options)
    _warn_of_false_text(given)
    _warn_of_unusable_values(given | vars(options))
    if given.get("unix_socket_path") is not None:
        unused = [name for name in ("host", "port", "ssl") if given.get(name)]
        _warn_ignored(unused, "the client connects to a Unix socket")
        return given
    if not given.get("ssl"):
        unused = [name for name in given if name.startswith("ssl_") and given[name]]
        _warn_ignored(unused, "the connection has no TLS; pass ssl=True")
    if options.nodes:
        _check_nodes(given, list(map(parse_address, options.nodes)))
    else:
        _check_host(given.get("host", "localhost"))
        _check_port(given.get("port", DEFAULT_PORT))
    return given


@contextmanager
def advice_for_unknown_keywords(given: Mapping[str, Any], base: type) -> Iterator[None]:
    """Add the right form to the `TypeError` with which redis-py's class `base` rejects a keyword."""
    try:
        yield
    except TypeError:
        known = {*inspect.signature(base).parameters, *(field.name for field in fields(Options))}
        name = next((name for name in given if name not in known), None)
        if name is None:
            raise
        close = get_close_matches(name, known, 1, 0.8)
        advice = f"did you mean {close[0]!r}?" if close else "see `comity manual reference/python-api`"
        raise TypeError(f"unexpected keyword argument {name!r}; {_RIGHT_FORMS.get(name, advice)}") from None


def _plain(name: str, value: Any) -> Any:
    """Return a path or a UUID as text. redis-py would fail on it at the first command."""
    if name == "unix_socket_path" and isinstance(value, os.PathLike):
        return os.fspath(value)
    return str(value) if isinstance(value, UUID) else value


def _warn_of_unusable_values(given: Mapping[str, Any]) -> None:
    for name, value in given.items():
        if isinstance(value, float) and math.isnan(value):
            warn_caller(f"{name} is NaN; pass a number")
    for name in ("near_cache", "near_cache_bytes"):
        if (size := given[name]) and (size is True or not isinstance(size, Real) or size < 0):
            warn_caller(f"{name} is a size, so pass a number above 0, not {size!r}")
    if not isinstance(given["zone"], str | None):
        _warn_ignored(["zone"], "a node's zone is a string")


def _warn_ignored(names: list[str], reason: str) -> None:
    if names:
        warn_caller(f"the client ignores {', '.join(names)}, because {reason}")


def _warn_of_false_text(given: Mapping[str, Any]) -> None:
    """Warn of a switch such as "false" from an environment variable, which redis-py takes for true."""
    for name in ("ssl", "decode_responses"):
        with suppress(InvalidValueError):
            if (text := given.get(name)) and isinstance(text, str) and not parse_boolean(text):
                warn_caller(f"the string {text!r} counts as true; pass {name}=False")


def _whole_number(value: Any) -> int | None:
    try:
        return int(value)
    except (TypeError, ValueError):
        return None


def _is_port(value: Any) -> bool:
    return 0 < (_whole_number(value) or 0) < 65536


def _check_host(host: Any) -> None:
    """Raise `ValueError` for a host that no resolver knows. The errors quote no text, which may be a URL."""
    if _is_port(host):
        raise ValueError(f"the first argument is a host, not a port; pass 'localhost:{int(host)}'")
    if not isinstance(host, str) or not host.strip() or "," in host:
        raise ValueError(
            "host must be one address, such as 'localhost:7001'; "
            "for several, pass nodes=['one:7001', 'two:7001']"
        )
    if "/" in host:
        raise ValueError("host must be a host or host:port; for a Unix socket, pass unix_socket_path=")


def _check_port(port: Any) -> None:
    if not _is_port(port):
        raise ValueError(f"invalid port {port!r}; pass a number from 1 to 65535, such as port=7001")


def _check_nodes(given: Mapping[str, Any], seeds: list[tuple[str, int]]) -> None:
    if not any(_is_port(port) for _, port in seeds):
        _check_port(seeds[0][1])
    used = {"host": [host for host, _ in seeds], "port": [str(port) for _, port in seeds]}
    unused = [name for name, values in used.items() if given.get(name) and str(given[name]) not in values]
    _warn_ignored(unused, "it connects to nodes; write each node as 'HOST:PORT'")


def _check_numbers(given: Mapping[str, Any]) -> None:
    database = _whole_number(given.get("db") or 0)
    if database is None or database < 0:
        raise ValueError(f"invalid db {given['db']!r}; pass a database number, such as db=1")
    for name in ("socket_timeout", "socket_connect_timeout"):
        seconds = given.get(name)
        if seconds and (not isinstance(seconds, Real) or seconds < 0):
            raise _not_seconds(name, seconds)
    if not isinstance(interval := given.get("health_check_interval") or 0, Real):
        raise _not_seconds("health_check_interval", interval)


def _check_options(options: Options) -> None:
    for name in ("call_s", "wait_s"):
        if not isinstance(seconds := getattr(options, name), Real):
            raise _not_seconds(name, seconds)
    if options.call_s <= 0:
        raise ValueError("call_s must be above 0, or no command would be sent")
    if options.retry and not hasattr(options.retry, "call_with_retry"):
        raise ValueError("retry must be a Retry of redis-py, such as Retry(NoBackoff(), 3)")


def _not_seconds(name: str, value: object) -> ValueError:
    return ValueError(f"invalid {name} {value!r}; pass a number of seconds, such as {name}=2.5")
