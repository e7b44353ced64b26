"""Keeps a login from reaching a stranger on a TLS connection whose host name is not checked.

A cluster's own CA identifies nodes by ID, so they may be reached at any address. But redis-py also trusts the
system's authorities, which sign certificates for anyone.
"""

from __future__ import annotations

import socket
from functools import partial
from typing import Any

import redis

from comity.client.server_check import ServerCheck
from comity.ops.login import Login

HANDSHAKE_TIMEOUT_S = 5.0


def identity_check(login: Login) -> dict[str, Any]:
    """Return the keyword arguments for `redis.Redis` that accept only servers of the login's own CA."""
    if not login.secure or not login.ca or login.has_chosen_checks:
        return {}
    return {"redis_connect_func": ServerCheck(partial(_verify, login))}


def is_node(certificate: Any) -> bool:
    """Return whether a result of `getpeercert` names a comity node. No public CA signs such a name."""
    from comity.server.certificates import NODE, identity_in

    names = (certificate or {}).get("subjectAltName", ())
    identity = identity_in(value for kind, value in names if kind == "URI")
    return identity is not None and identity.kind == NODE


def _verify(login: Login, certificate: Any, host: str, port: int) -> None:
    if not is_node(certificate) and certificate != _certificate_of_own_ca(login, host, port):
        raise redis.ConnectionError(
            f"the server's certificate is not from {login.ca}; if it is from a public authority, "
            "add ssl_check_hostname=true to the URL"
        )


def _certificate_of_own_ca(login: Login, host: str, port: int) -> object:
    """Return the server's certificate if the login's CA alone verifies it, as it may for a proxy."""
    context = login.context
    assert context is not None
    try:
        with (
            socket.create_connection((host, port), HANDSHAKE_TIMEOUT_S) as plain,
            context.wrap_socket(plain, server_hostname=host) as secure,
        ):
            return secure.getpeercert()
    except OSError:
        return None
