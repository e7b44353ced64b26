"""A destination's certificate must name its host, unless it is that of a comity node."""

from __future__ import annotations

import socket
import ssl
import threading
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest
import redis

from comity.ops import login
from comity.ops.transfer import destination
from comity.ops.transfer.connection import connection_pool
from comity.server import certificates


def serve(listener, context):
    while True:
        try:
            plain, _ = listener.accept()
        except OSError:
            return
        with suppress(OSError), plain, context.wrap_socket(plain, server_side=True) as sock:
            while data := sock.recv(4096):
                sock.sendall(b"+OK\r\n" * data.count(b"*"))


@pytest.mark.parametrize(
    ("uri", "host", "query", "is_accepted"),
    [
        ("spiffe://redis", "127.0.0.1", "", True),
        ("spiffe://redis", "other.example", "", False),
        ("spiffe://redis", "other.example", "&ssl_check_hostname=false", True),
        ("spiffe://redis", "other.example", "&ssl_cert_reqs=none", True),
        ("comity://comity/node/1", "other.example", "", True),
        ("comity://comity/node/1", "other.example", "&ssl_check_hostname=true", False),
    ],
)
def test_host_name_is_checked_except_for_a_node(tmp_path, monkeypatch, uri, host, query, is_accepted):
    now, identity = datetime.now(UTC), certificates.Identity("comity", certificates.NODE, "1")
    monkeypatch.setattr(certificates, "identity_uri", lambda *_: uri)
    authority = certificates.create_authority("comity", now)
    (tmp_path / "ca.crt").write_bytes(authority.certificate)
    (tmp_path / "server.pem").write_bytes(b"".join(certificates.issue(authority, identity, now, 1, [host])))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    monkeypatch.setattr(login, "_current", login.current())
    monkeypatch.setattr(destination, "Target", lambda seeds, **_: connection_pool(seeds[0]).make_connection())
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        threading.Thread(target=serve, args=(listener, context), daemon=True).start()
        url = f"rediss://127.0.0.1:{listener.getsockname()[1]}?ssl_ca_certs={tmp_path}/ca.crt{query}"
        connection = destination.open_target(url)
        try:
            if is_accepted:
                connection.connect()
            else:
                with pytest.raises(redis.ConnectionError, match="mismatch"):
                    connection.connect()
        finally:
            connection.disconnect()
            listener.shutdown(socket.SHUT_RDWR)
