"""Logins by certificate and at the admin port: their audit records, and `comity certs revoke`."""

import shutil
import ssl

import pytest
from tests.unit.security.tls_node import answer, running_tls_node
from typer.testing import CliRunner

from comity.cli import certs
from comity.ops import admin_http, login, revocation_check
from comity.ops.node_status import NodeStatus

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path):
    with running_tls_node(tmp_path) as running:
        yield running


def test_logins_by_certificate_and_at_the_admin_port_are_audited(node, monkeypatch):
    records = []
    audit = node.node.driver.host.clients.audit
    monkeypatch.setattr(
        audit, "record", lambda *words, allowed=True: records.append((*words[:2], words[3], allowed))
    )
    monkeypatch.setattr("comity.server.admin.routes.LOGIN_AUDIT_INTERVAL_NS", 1 << 62)
    for name in ("admin", "nobody"):
        path = node.pki.issue_user(name)
        with node.connect(node.node.redis_port, (path, path.with_suffix(".key"))) as connection:
            answer(connection, ["PING"])
    admin = login.Login(True, "admin", node.password, str(node.pki.path / "ca.crt"))
    for _ in range(2):
        assert admin_http.ask(f"127.0.0.1:{node.node.admin_port}", "/status", 10, admin)
    assert records == [
        ("login", b"admin", "certificate", True),
        ("login", b"nobody", "certificate", False),
        ("login", b"admin", "admin port", True),
    ]


def test_revoke_fails_until_every_node_rejects_the_certificate(node, tmp_path, monkeypatch):
    path, apart = node.pki.issue_user("admin"), tmp_path / "apart"
    shutil.copytree(node.pki.path, apart)
    members = [NodeStatus(1, f"127.0.0.1:{node.node.redis_port}", None)]
    monkeypatch.setattr(revocation_check, "query_members", lambda _: members)

    def revoke(*options, wait_s=0):
        monkeypatch.setattr(revocation_check, "RELOAD_WAIT_S", wait_s)
        done = CliRunner().invoke(certs.app, ["revoke", "user admin", "--secrets", str(apart), *options])
        return done.exit_code, done.output

    code, said = revoke()
    assert code == 1
    assert "node 1 still accepts" in said
    assert revoke("--offline")[0] == 0
    shutil.copy(apart / "revoked.crl", node.pki.path / "node-1")
    assert revoke(wait_s=20)[0] == 0
    with pytest.raises((ssl.SSLError, ConnectionError)):
        node.connect(node.node.redis_port, (path, path.with_suffix(".key")), ssl.TLSVersion.TLSv1_2)
    members.append(NodeStatus(2, "", None))
    code, said = revoke()
    assert code == 1
    assert "node 2 cannot be checked" in said
