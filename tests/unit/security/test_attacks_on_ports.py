"""Attacks on the ports of a TLS node."""

import base64
import socket
import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.unit.security.tls_node import TlsNode, answer, receive, running_tls_node

from comity.formats.frames import FrameParser
from comity.formats.handshake import Hello, decode_rejection, encode_hello, encode_proof
from comity.server import certificates
from comity.server.certificates import NODE, USER, Identity


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsNode]:
    with running_tls_node(tmp_path_factory.mktemp("node")) as found:
        yield found


def login(node: TlsNode) -> tuple[str, ...]:
    return "AUTH", "admin", node.password


def peer_rejection(node: TlsNode, client_cert: tuple[str, str] | None, hello: Hello) -> str:
    """Send a peer handshake and return the rejection reason, or "silence" if TLS closed the connection."""
    try:
        with node.connect(node.node.peer_port, client_cert) as connection:
            connection.sendall(encode_hello(hello))
            data = receive(connection)
    except ssl.SSLError, ConnectionError:
        return "silence"
    frames = FrameParser(1 << 12).feed(data)
    return decode_rejection(frames[0]) if frames else "silence"


@pytest.mark.slow
def test_client_with_password_is_served(node: TlsNode) -> None:
    with node.connect(node.node.redis_port) as connection:
        assert answer(connection, login(node), ("PING",)).startswith(b"+OK\r\n")


def test_plaintext_is_rejected_on_every_port(node: TlsNode) -> None:
    """A client sends plaintext to each port of a node that requires TLS."""
    for port in (node.node.redis_port, node.node.peer_port, node.node.admin_port):
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
            assert b"HTTP" not in receive(connection)


def test_tls_1_1_is_rejected(node: TlsNode) -> None:
    """A client offers only TLS 1.1, as in a downgrade attack."""
    with pytest.deprecated_call(match="TLSv1_1"), pytest.raises((ssl.SSLError, ConnectionError)):
        node.connect(node.node.redis_port, max_version=ssl.TLSVersion.TLSv1_1)


def test_peer_without_certificate_is_rejected(node: TlsNode) -> None:
    """A node connects to the peer port without a certificate."""
    assert peer_rejection(node, None, Hello(cluster="comity", node=2, incarnation=1)) == "silence"


def test_certificate_from_another_ca_is_rejected(node: TlsNode) -> None:
    """A peer presents a certificate with the correct identity, signed by a different CA."""
    foreign = certificates.create_authority("comity", datetime.now(UTC))
    client_cert = node.certificate(Identity("comity", NODE, "2"), authority=foreign)
    assert peer_rejection(node, client_cert, Hello(cluster="comity", node=2, incarnation=1)) == "silence"


def test_expired_certificate_is_rejected(node: TlsNode) -> None:
    """A node presents an expired certificate."""
    client_cert = node.certificate(Identity("comity", NODE, "2"), days=1, age_days=3)
    assert peer_rejection(node, client_cert, Hello(cluster="comity", node=2, incarnation=1)) == "silence"


@pytest.mark.parametrize(
    ("identity", "expected"),
    [
        (Identity("comity", NODE, "3"), "the certificate is for node 3"),
        (Identity("comity", USER, "2"), "the certificate is for user 2"),
        (Identity("other", NODE, "2"), "cluster 'other'"),
    ],
)
def test_certificate_for_another_identity_is_rejected(
    node: TlsNode, identity: Identity, expected: str
) -> None:
    """A node presents the certificate of another node, of a user, or of another cluster with the same CA."""
    assert expected in peer_rejection(
        node, node.certificate(identity), Hello(cluster="comity", node=2, incarnation=1)
    )


def test_peer_without_cluster_key_is_rejected(node: TlsNode) -> None:
    """A peer presents a stolen certificate but does not have the cluster key."""
    client_cert = node.certificate(Identity("comity", NODE, "2"))
    with node.connect(node.node.peer_port, client_cert) as connection:
        connection.sendall(encode_hello(Hello(cluster="comity", node=2, incarnation=1)))
        assert receive(connection)
        connection.sendall(encode_proof(bytes(32)))
        frames = FrameParser(1 << 12).feed(receive(connection))
        assert "different cluster key" in decode_rejection(frames[0])


def test_replayed_handshake_gets_new_challenge(node: TlsNode) -> None:
    """A peer replays a recorded handshake. Its response does not match the new challenge."""
    client_cert = node.certificate(Identity("comity", NODE, "2"))
    hello = encode_hello(Hello(cluster="comity", node=2, incarnation=1, nonce=bytes(16)))
    challenges = []
    for _ in range(2):
        with node.connect(node.node.peer_port, client_cert) as connection:
            connection.sendall(hello)
            challenges.append(receive(connection))
    assert challenges[0] != challenges[1]


def test_node_survives_garbage_before_and_after_tls_handshake(node: TlsNode) -> None:
    """A client sends random bytes to each port, before and after the TLS handshake."""
    rubbish = bytes(range(256)) * 64
    for port in (node.node.redis_port, node.node.peer_port, node.node.admin_port):
        with socket.create_connection(("127.0.0.1", port)) as plain:
            plain.sendall(b"\x16" + rubbish)
            receive(plain)
        client_cert = node.certificate(Identity("comity", NODE, "2"))
        with node.connect(port, client_cert) as secured:
            secured.sendall(rubbish)
            receive(secured)
    with node.connect(node.node.redis_port) as connection:
        assert answer(connection, login(node)) == b"+OK\r\n"


@pytest.mark.slow
def test_stalled_tls_handshakes_do_not_block_clients(node: TlsNode) -> None:
    """A thousand connections stall before or during the TLS handshake. Other clients can still connect."""
    held = []
    try:
        for number in range(1000):
            port = (node.node.redis_port, node.node.peer_port)[number % 2]
            held.append(socket.create_connection(("127.0.0.1", port)))
            if number % 3:
                held[-1].sendall(b"\x16\x03\x01")
        with node.connect(node.node.redis_port) as connection:
            assert answer(connection, login(node)) == b"+OK\r\n"
    finally:
        for each in held:
            each.close()


@pytest.mark.slow
def test_certificate_authenticates_only_its_own_user(node: TlsNode) -> None:
    """A client uses a user certificate for a different user, or presents one for a nonexistent user."""
    with node.connect(node.node.redis_port) as connection:
        answer(connection, login(node))
        assert (
            answer(connection, ("ACL", "SETUSER", "ann", "on", "~ann:*", "+@read", "+acl|whoami"))
            == b"+OK\r\n"
        )
    with node.connect(node.node.redis_port, node.certificate(Identity("comity", USER, "ann"))) as connection:
        assert answer(connection, ("ACL", "WHOAMI")) == b"$3\r\nann\r\n"
        assert answer(connection, ("GET", "other")).startswith(b"-NOPERM")
    for identity in (
        Identity("comity", USER, "nobody"),
        Identity("other", USER, "ann"),
        Identity("comity", NODE, "2"),
    ):
        with node.connect(node.node.redis_port, node.certificate(identity)) as connection:
            assert answer(connection, ("PING",)).startswith(b"-NOAUTH")


def http_request(node: TlsNode, line: str, credentials: str = "", headers: str = "") -> bytes:
    with node.connect(node.node.admin_port) as connection:
        data = base64.b64encode(credentials.encode()).decode()
        login = f"Authorization: Basic {data}\r\n" if credentials else ""
        connection.sendall(f"{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{login}{headers}\r\n".encode())
        return receive(connection)


@pytest.mark.slow
def test_admin_port_requires_password(node: TlsNode) -> None:
    """A client requests known and unknown admin paths with no password, a wrong one, or only a
    certificate."""
    for line in ("GET /health", "GET /status", "GET /metrics", "POST /members", "GET /none", "PUT /health"):
        assert b" 401 " in http_request(node, line)
        assert b" 401 " in http_request(node, line, "admin:wrong")
    assert b" 200 " in http_request(node, "GET /health", f"admin:{node.password}")


def test_probes_need_no_password_and_reveal_nothing(node: TlsNode) -> None:
    """A load balancer requests the probes without a user."""
    for path in ("/livez", "/readyz", "/readyz?keyspace=default", "/readyz?keyspace=missing"):
        response = http_request(node, f"GET {path}")
        assert response.startswith(b"HTTP/1.1 200 ")
        assert response.partition(b"\r\n\r\n")[2] in (b"", b"ok\n")  # The body may follow separately.


def test_admin_port_enforces_permissions(node: TlsNode) -> None:
    """A read-only user requests a membership change."""
    with node.connect(node.node.redis_port) as connection:
        answer(connection, login(node))
        answer(connection, ("ACL", "SETUSER", "reads", "on", ">pw", "~*", "+@read", "+ping"))
    assert b" 200 " in http_request(node, "GET /health", "reads:pw")
    for line in ("GET /status", "GET /metrics", "POST /members"):
        assert b" 403 " in http_request(node, line, "reads:pw")


@pytest.mark.slow
def test_revoked_certificate_is_rejected_without_restart(tmp_path: Path) -> None:
    """A certificate is used after its revocation. The running node reloads the revocation list."""
    with running_tls_node(tmp_path) as node:
        made = node.pki.issue_user("admin")
        client_cert = str(made), str(made.with_suffix(".key"))
        with node.connect(node.node.redis_port, client_cert) as connection:
            assert answer(connection, ("ACL", "WHOAMI")) == b"$5\r\nadmin\r\n"
            node.pki.revoke(node.pki.issued[-1].serial)
            node.wait_for("certificates taken up")
            assert receive(connection) == b""
        try:
            with node.connect(node.node.redis_port, client_cert) as connection:
                data = answer(connection, ("ACL", "WHOAMI"))
        except ssl.SSLError, ConnectionError:
            data = b""
        assert data == b""


@pytest.mark.slow
def test_encrypted_node_writes_no_plaintext_to_disk(tmp_path: Path) -> None:
    """An attacker searches the files of an encrypted node for a value and its key name."""
    (tmp_path / "key").write_text("ab" * 32)
    data = tmp_path / "data"
    with (
        running_tls_node(
            tmp_path,
            engine="rocksdb",
            data=str(data),
            encryption_key=f"file:{tmp_path / 'key'}",
            audit="none",
        ) as node,
        node.connect(node.node.redis_port) as connection,
    ):
        answer(connection, login(node))
        assert answer(connection, ("SET", "PLANTEDKEY", "PLANTEDVALUE", "EX", "1000")) == b"+OK\r\n"
        assert answer(connection, ("HSET", "PLANTEDHASH", "PLANTEDFIELD", "PLANTED")) == b":1\r\n"
    files = [path for path in data.rglob("*") if path.is_file()]
    assert len(files) > 5
    assert not [path for path in files if b"PLANTED" in path.read_bytes()]
    assert not [path for path in files if node.password.encode() in path.read_bytes()]


@pytest.mark.slow
def test_tls_works_without_a_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with running_tls_node(tmp_path) as node, node.connect(node.node.redis_port) as connection:
        assert answer(connection, ["AUTH", "admin", node.password]) == b"+OK\r\n"
