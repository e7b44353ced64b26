"""No tool sends its login to a server of another authority, or to one whose certificate is revoked."""

import re
import ssl
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

import pytest
import redis

from comity.ops import admin_http, charter, login, redis_connection
from comity.ops.profile import read_profile, save_profile
from comity.ops.server_identity import revocation_list
from comity.ops.transfer import destination
from comity.ops.transfer.connection import BulkConnection
from comity.ops.transfer.servers import source_options
from comity.protocols.byzantine.charter import Replica
from comity.server.pki_dir import create_pki_directory

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("authorities")
    create_pki_directory(root / "public", "comity", {1: ["127.0.0.1"]})
    create_pki_directory(root / "own", "comity", {1: ["127.0.0.1"], 2: ["127.0.0.1"]})[0].revoke("node 2")
    return root


@contextmanager
def listening(folder, received):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # As for a node.
    context.load_cert_chain(folder / "node.crt", folder / "node.key")

    class RejectsLogins(BaseRequestHandler):
        def handle(self):
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as secure:
                received.append(secure.recv(4096))
                secure.sendall(b"-WRONGPASS invalid username-password pair\r\n")

    with ThreadingTCPServer(("127.0.0.1", 0), RejectsLogins) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


TOOLS = {
    "command": lambda url, address: redis_connection.connect(address).ping(),
    "admin": lambda url, address: admin_http.ask(address, "/status"),
    "restore": lambda url, address: destination.open_cluster(url, 0),
    "import": lambda url, address: destination.open_target(url),
    "source": lambda url, address: BulkConnection(source_options(url)).call(b"PING"),
    "source with COMITY_CA": lambda url, address: BulkConnection(
        source_options(re.sub("ssl_ca_certs=[^&]*&?", "", url))
    ).call(b"PING"),
    "charter": lambda url, address: charter._query_replica(
        type("Charter", (), {"name": "ledger"}), Replica(b"", "", address, False)
    ),
}


@pytest.mark.parametrize("query", ["", "&ssl_check_hostname=false", "&ssl_check_hostname=true"])
@pytest.mark.parametrize("tool", TOOLS)
def test_tool_speaks_only_to_a_valid_certificate_of_its_ca(root, monkeypatch, tool, query):
    monkeypatch.setenv("SSL_CERT_FILE", str(root / "public/ca.crt"))
    monkeypatch.setenv("COMITY_CA", str(root / "own/ca.crt"))
    monkeypatch.setattr(login, "_current", login.current())
    monkeypatch.setattr(destination, "_member_addresses", redis_connection.resolve_url)
    monkeypatch.setattr(destination, "Target", lambda seeds, **_: BulkConnection(seeds[0]).call(b"PING"))
    has_heard = {}
    for folder in ("own/node-1", "own/node-2", "public/node-1"):
        received = []
        with listening(root / folder, received) as address, suppress(redis.RedisError):
            url = f"rediss://ada:secret@{address}?ssl_ca_certs={root}/own/ca.crt{query}"
            redis_connection.resolve_url(url)
            TOOLS[tool](url, address)
        has_heard[folder] = any(received)
    assert has_heard == {"own/node-1": True, "own/node-2": False, "public/node-1": False}


def test_source_with_a_public_certificate_is_reached_by_naming_its_authority(root, monkeypatch):
    monkeypatch.setenv("COMITY_CA", str(root / "own/ca.crt"))
    received = []
    with listening(root / "public/node-1", received) as address, suppress(redis.AuthenticationError):
        url = f"rediss://ada:secret@{address}?ssl_ca_certs={root}/public/ca.crt"
        BulkConnection(source_options(url)).call(b"PING")
    assert any(received)


def test_list_of_another_ca_is_ignored_and_a_damaged_one_is_an_error(root, tmp_path):
    (ca := tmp_path / "ca.crt").write_bytes((root / "public/ca.crt").read_bytes())
    (tmp_path / "revoked.crl").write_bytes((root / "own/revoked.crl").read_bytes())
    assert revocation_list(str(ca)) is None
    (tmp_path / "revoked.crl").write_text("damaged")
    with pytest.raises(ValueError, match="cannot read the revocation list"):
        revocation_list(str(ca))


def test_profile_keeps_the_list_when_the_ca_is_moved(root, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_PROFILE", str(tmp_path / "profile/profile.json"))
    for name in ("ca.crt", "revoked.crl"):
        (tmp_path / name).write_bytes((root / "own" / name).read_bytes())
    save_profile("rediss://ada:secret@127.0.0.1:7001", tmp_path / "ca.crt")
    (tmp_path / "ca.crt").unlink()
    assert len(revocation_list(read_profile()[0].ca).entries) == 1
