"""TLS connections to a destination, which may be a comity node or any other server."""

from __future__ import annotations

from typing import Any

import redis

from comity.server.certificates import NODE, identity_in


class NameCheckingConnection(redis.SSLConnection):
    """Requires a certificate for the host's name, unless the certificate is a comity node's.

    A cluster's own CA identifies nodes by ID, and they may be reached at any address. Other servers often
    have a public CA, which signs certificates for anyone.
    """

    def _connect(self) -> Any:
        connect: Any = super()._connect
        self.check_hostname = False
        sock = connect()
        names = sock.getpeercert().get("subjectAltName", ())
        identity = identity_in(value for kind, value in names if kind == "URI")
        if identity is not None and identity.kind == NODE:
            return sock
        sock.close()  # Nothing was sent. Python compares host names only during a handshake.
        self.check_hostname = True
        return connect()
