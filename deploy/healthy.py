"""Container health check: exit with 0 if /readyz?caught-up passes, otherwise print why and exit with 1.

The optional argument names a keyspace to check. The check needs no user, and imports only the standard
library so that it starts quickly.
"""

import http.client
import os
import ssl
import sys
from contextlib import closing
from urllib.parse import urlencode

TIMEOUT_S = 4.0


def status_of(connection: http.client.HTTPConnection, target: str) -> int:
    with closing(connection):
        connection.request("GET", target)
        return connection.getresponse().status


def probe(host: str, port: int, target: str) -> int:
    """Return the HTTP status. Try HTTPS and then HTTP, because the flags of the node are unknown here."""
    # As with kubelet, the certificate is not verified: the request carries no secret.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        return status_of(http.client.HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context), target)
    except ssl.SSLError:
        return status_of(http.client.HTTPConnection(host, port, timeout=TIMEOUT_S), target)


def main() -> str | None:
    """Return why the node is not ready, or None if it is."""
    address = os.environ.get("COMITY_ADMIN", "127.0.0.1:6579")
    host, _, port = address.rpartition(":")
    if not port.isdecimal():
        return f"COMITY_ADMIN is {address!r}; the health check needs an admin port at host:port"
    # A listener on [::] also accepts IPv4, and a container may have no IPv6 loopback address.
    host = "127.0.0.1" if host in ("", "0.0.0.0", "[::]") else host.strip("[]")  # noqa: S104
    query = "&" + urlencode({"keyspace": sys.argv[1]}) if sys.argv[1:] else ""
    try:
        status = probe(host, int(port), "/readyz?caught-up" + query)
    except (OSError, http.client.HTTPException) as error:
        return f"the admin port {address} does not answer: {error}"
    return None if status == 200 else f"not ready (HTTP {status}); `comity status` gives the reason"


if __name__ == "__main__":
    sys.exit(main())
