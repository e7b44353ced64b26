"""Decides whether a TLS destination's certificate must name its host.

A cluster's own CA identifies nodes by ID, and they may be reached at any address. Other servers often have a
public CA, which signs certificates for anyone.
"""

import socket
import ssl
from collections.abc import Iterable

from comity.ops.server_identity import HANDSHAKE_TIMEOUT_S, is_node
from comity.ops.transfer.servers import Address


def has_node_certificate(context: ssl.SSLContext, addresses: Iterable[Address]) -> bool:
    """Return whether the first server that completes a handshake has the certificate of a comity node."""
    for address in addresses:
        try:
            with (
                socket.create_connection(address, HANDSHAKE_TIMEOUT_S) as plain,
                context.wrap_socket(plain, server_hostname=address[0]) as secure,
            ):
                return is_node(secure.getpeercert())
        except OSError:
            continue
    return False
