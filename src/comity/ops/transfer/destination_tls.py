"""Decides whether a TLS destination's certificate must name its host.

A cluster's own CA identifies nodes by ID, and they may be reached at any address. Other servers often have a
public CA, which signs certificates for anyone.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterable
from typing import Any

from comity.ops.transfer.servers import Address
from comity.server.certificates import NODE, identity_in

HANDSHAKE_TIMEOUT_S = 5.0


def has_node_certificate(context: ssl.SSLContext, addresses: Iterable[Address]) -> bool:
    """Return whether the first server that completes a handshake has the certificate of a comity node."""
    for address in addresses:
        try:
            with (
                socket.create_connection(address, HANDSHAKE_TIMEOUT_S) as plain,
                context.wrap_socket(plain, server_hostname=address[0]) as secure,
            ):
                certificate: Any = secure.getpeercert() or {}
        except OSError:
            continue
        names = certificate.get("subjectAltName", ())
        identity = identity_in(value for kind, value in names if kind == "URI")
        return identity is not None and identity.kind == NODE
    return False
