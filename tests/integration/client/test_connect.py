"""`comity.connect` against servers that are absent, or that it must not trust."""

import asyncio
import socket
import ssl
from contextlib import suppress
from datetime import UTC, datetime
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

import pytest
import redis
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry

import comity
from comity.server import certificates


def run_blocking(url, *command, **given):
    with comity.connect(url, **given) as client:
        return client.execute_command(*command)


def run_in_asyncio(url, *command, **given):
    async def main():
        async with comity.async_connect(url, **given) as client:
            return await client.execute_command(*command)

    return asyncio.run(main())


both_clients = pytest.mark.parametrize("run", [run_blocking, run_in_asyncio])


@both_clients
@pytest.mark.parametrize("command", [("GET", "k"), ("SET", "k", "v")])
def test_error_for_an_absent_local_node_points_to_connect(run, command):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        with pytest.raises(redis.RedisError, match=r"`comity up`.*comity\.connect\(\)"):
            run(f"127.0.0.1:{reserved.getsockname()[1]}", *command, call_s=0.1)


@both_clients
@pytest.mark.parametrize("signer", ["own", "public"])
def test_password_reaches_only_a_server_of_the_clusters_ca(run, signer, tmp_path, monkeypatch):
    now, identity = datetime.now(UTC), certificates.Identity("comity", certificates.NODE, "1")
    monkeypatch.setattr(certificates, "identity_uri", lambda *_: "spiffe://proxy")
    authorities = {name: certificates.create_authority(name, now) for name in ("public", "own")}
    for name, authority in authorities.items():
        (tmp_path / name).write_bytes(authority.certificate)
    issued = certificates.issue(authorities[signer], identity, now, 1, ["other.example"])
    (tmp_path / "pem").write_bytes(b"".join(issued))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "public"))
    monkeypatch.setenv("COMITY_CA", str(tmp_path / "own"))
    received = []

    class RejectsLogins(BaseRequestHandler):
        def handle(self):
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as secure:
                received.append(secure.recv(4096))
                secure.sendall(b"-WRONGPASS invalid username-password pair\r\n")

    with ThreadingTCPServer(("127.0.0.1", 0), RejectsLogins) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"rediss://ada:secret@127.0.0.1:{server.server_address[1]}"
        once = (Retry if run is run_blocking else AsyncRetry)(NoBackoff(), 0)
        try:
            with pytest.raises(
                redis.RedisError, match="invalid username" if signer == "own" else "is not from"
            ):
                run(url, "GET", "k", retry=once)
        finally:
            server.shutdown()
    assert (b"secret" in b"".join(received)) == (signer == "own")
