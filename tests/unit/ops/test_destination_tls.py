"""A destination's certificate must name its host, unless it is that of a comity node."""

import socket
import ssl
import threading
from contextlib import closing, nullcontext, suppress
from datetime import UTC, datetime

import pytest
import redis

from comity.ops import login, redis_connection
from comity.ops.transfer import destination
from comity.ops.transfer.connection import connection_pool
from comity.server import certificates


def serve(listener, context):
    while True:
        try:
            plain, _ = listener.accept()
        except OSError:
            return
        threading.Thread(target=answer, args=(plain, context), daemon=True).start()


def answer(plain, context):
    with suppress(OSError), plain, context.wrap_socket(plain, server_side=True) as sock:
        while data := sock.recv(4096):
            sock.sendall(b"+OK\r\n" * data.count(b"*"))


@pytest.mark.slow_after_first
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


@pytest.mark.parametrize(
    ("signer", "host", "names_own_ca", "refusal"),
    [
        ("public", "127.0.0.1", False, ""),
        ("public", "other.example", False, "mismatch"),
        ("public", "other.example", True, "is not from"),
        ("own", "other.example", True, ""),
    ],
)
def test_no_command_accepts_a_public_certificate_of_another_host(
    tmp_path, monkeypatch, signer, host, names_own_ca, refusal
):
    now, identity = datetime.now(UTC), certificates.Identity("comity", certificates.NODE, "1")
    monkeypatch.setattr(certificates, "identity_uri", lambda *_: "spiffe://proxy")
    authorities = {name: certificates.create_authority(name, now) for name in ("public", "own")}
    for name, authority in authorities.items():
        (tmp_path / name).write_bytes(authority.certificate)
    (tmp_path / "pem").write_bytes(
        b"".join(certificates.issue(authorities[signer], identity, now, 1, [host]))
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "public"))
    monkeypatch.setattr(login, "_current", login.Login(secure=True, ca=str(tmp_path / "own") * names_own_ca))
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        threading.Thread(target=serve, args=(listener, context), daemon=True).start()
        with (
            redis_connection.connect(f"127.0.0.1:{listener.getsockname()[1]}") as client,
            pytest.raises(redis.ConnectionError, match=refusal) if refusal else nullcontext(),
        ):
            assert client.set("k", 1)
        listener.shutdown(socket.SHUT_RDWR)
