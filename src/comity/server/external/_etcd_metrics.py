"""Reads gauges from the page /metrics, which etcd serves on its client port and which needs no login.

gRPC has the quota only since 3.6.6, and some releases show even the size only to the root role.
"""

import os
import re
import ssl
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection

from comity.units import MIB

QUOTA, IN_USE = "etcd_server_quota_backend_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"
GAUGE = re.compile(rf"^({QUOTA}|{IN_USE}) (-?\d{{1,20}}(?:\.\d+)?(?:e\+\d\d)?)\n", re.MULTILINE)
TIMEOUT_S, MAX_PAGE_BYTES = 1.0, 4 * MIB


def read_gauges(address: str, secure: bool) -> dict[str, int]:
    """Return those of `QUOTA` and `IN_USE` that a member shows, which is none after an error."""
    try:
        with closing(_connection(address, secure)) as connection:
            connection.request("GET", "/metrics")
            page = _read_page(connection.getresponse())
    except OSError, HTTPException, UnicodeError:  # The last is for a host name with an empty label.
        return {}
    return {name: int(float(value)) for name, value in GAUGE.findall(page)}


def _read_page(response: HTTPResponse) -> str:
    """Return as much as arrives in time. The socket's timeout starts again with every byte."""
    page, deadline_s = bytearray(), time.monotonic() + TIMEOUT_S
    with response:
        while time.monotonic() < deadline_s and (part := response.read1(MAX_PAGE_BYTES - len(page))):
            page += part
    return page.decode(errors="replace")


def _connection(address: str, secure: bool) -> HTTPConnection:
    if not secure:
        return HTTPConnection(address, timeout=TIMEOUT_S)
    context = ssl.create_default_context(cafile=os.environ.get("ETCDCTL_CACERT") or None)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Accept the certificates that gRPC accepts.
    if certificate := os.environ.get("ETCDCTL_CERT"):
        context.load_cert_chain(certificate, os.environ.get("ETCDCTL_KEY") or None, password="")
    return HTTPSConnection(address, timeout=TIMEOUT_S, context=context)
