"""Turns a URL into libpq's connection parameters."""

from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from comity.protocols.engine.options import has_password
from comity.server.backend_url import ENCODING_ADVICE, split_parameters
from comity.server.external._postgresql_connection import ROLES, first_line

CLIENT_PARAMETERS = {
    "host",
    "port",
    "user",
    "dbname",
    "options",
    "sslmode",
    "channel_binding",
    "application_name",
    "connect_timeout",
}
"""What a client's URL may have. None is a secret or names a local file."""
DEFAULT_PARAMETERS = {
    "application_name": "comity",
    "connect_timeout": 2,
    # These notice a dead host within 5 s, also during a call with a long timeout.
    "keepalives_idle": 2,
    "keepalives_interval": 1,
    "keepalives_count": 3,
    "tcp_user_timeout": 5000,
}
POOLER_HINTS = ("pgbouncer=", "supa=", "connection_limit=")
"""Hosting services add these for other client libraries, and libpq would reject them."""


def parse_url(url: str, *, trusted: bool) -> dict[str, Any]:
    """Return the parameters, with defaults. A `trusted` URL may have any of libpq's. Raises `ValueError`."""
    given = _parse_trusted(url) if trusted else _parse_restricted(url)
    if not str(given.get("connect_timeout", 0)).isdecimal():
        raise ValueError("the URL parameter connect_timeout must be a whole number of seconds")
    if given.get("target_session_attrs", "any") not in ROLES:
        raise ValueError(f"comity needs the primary, so target_session_attrs must be {' or '.join(ROLES)}")
    return {**DEFAULT_PARAMETERS, **given, "client_encoding": "UTF8"}


def _parse_restricted(url: str) -> dict[str, Any]:
    try:
        given = conninfo_to_dict(url)
    except psycopg.Error as error:
        raise ValueError(first_line(error)) from None
    if others := sorted(given.keys() - CLIENT_PARAMETERS):
        supported = ", ".join(sorted(CLIENT_PARAMETERS))
        raise ValueError(f"unsupported URL parameter {others[0]}; supported: {supported}")
    return given


def _parse_trusted(url: str) -> dict[str, Any]:
    """Parse one part at a time, in order to name a faulty one. libpq's own errors may quote the password."""
    address, parameters = split_parameters(url)
    given = _parse_or_raise(address, f"the URL is malformed; {ENCODING_ADVICE}")
    for number, parameter in enumerate(parameters, 1):
        if not parameter.startswith(POOLER_HINTS):
            may_be_secret = "=" not in parameter or any(map(has_password, parameters[:number]))
            name = f"number {number}" if may_be_secret else parameter.partition("=")[0]
            problem = f"the URL parameter {name} is malformed, or unknown to libpq; correct or remove it"
            given |= _parse_or_raise(f"postgresql:///?{parameter}", problem)
    return given


def _parse_or_raise(url: str, problem: str) -> dict[str, Any]:
    try:
        return conninfo_to_dict(url)
    except psycopg.Error, UnicodeError:
        raise ValueError(problem) from None
