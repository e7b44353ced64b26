"""Attacks on stored data and the audit log, and unsafe configurations."""

from pathlib import Path

import pytest
from tests.support.acl_cluster import AclCluster

from comity.cli.main import main
from comity.formats.versions import SUPPORTED
from comity.ops.local.cluster import LocalCluster
from comity.replica import AddMember, Member, Refused
from comity.security.chain import Line
from comity.server.audit import AuditLog, files_in
from comity.server.config import load
from comity.server.encryption import DataKeys
from comity.server.errors import DataDirectoryError, SettingsError


def log_of(path: Path, node: int, *others: tuple[int, tuple[int, str]]) -> tuple[int, str]:
    """Append audit records, including the chain heads reported by `others`, and return this log's head."""
    log = AuditLog(str(path))
    lines = [Line(1, "start", "", "", f"node {node}"), Line(2, "login", "ann", "10.0.0.1:5", "")]
    lines += [
        Line(3, "head", "", f"node {other}", f"{number} {digest}") for other, (number, digest) in others
    ]
    head = log.append(lines)
    log.close()
    return head


def verified(*words: Path | str) -> int:
    with pytest.raises(SystemExit) as ended:
        main(["audit", "verify", *map(str, words)])
    return int(ended.value.code or 0)


def test_audit_log_tampering_is_detected(tmp_path: Path) -> None:
    """An attacker modifies or deletes an audit record, or truncates the audit log."""
    one, two = tmp_path / "one", tmp_path / "two"
    head = log_of(one, 1)
    log_of(two, 2, (1, head))
    assert verified(one, two) == 0
    file = one / files_in(str(one))[0]
    written = file.read_bytes()
    first, second = written.splitlines(keepends=True)
    for forged in (written.replace(b"ann", b"eve"), second, first):
        file.write_bytes(forged)
        assert verified(one, two) == 1, forged
    file.write_bytes(written)
    assert verified(one, two) == 0


def test_truncation_is_detected_after_rotation_has_deleted_the_start_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.server.audit.MAX_FILE_BYTES", 1)
    one, two = tmp_path / "one", tmp_path / "two"
    log_of(one, 1)
    log = AuditLog(str(one), max_bytes=1)
    heads = [log.append([Line(at_ms, "login", "ann", "10.0.0.1:5", "")]) for at_ms in (3, 4)]
    log_of(two, 2, *((1, head) for head in heads))
    assert all(b"start" not in file.read_bytes() for file in one.iterdir())
    assert verified(one, two) == 0
    (one / files_in(str(one))[-1]).unlink()
    assert verified(one, two) == 1


def test_audit_log_resumes_after_torn_record(tmp_path: Path) -> None:
    log_of(tmp_path, 1)
    file = tmp_path / files_in(str(tmp_path))[0]
    with file.open("ab") as torn:
        torn.write(b'{"half')
    log_of(tmp_path, 1)
    assert verified(tmp_path) == 0


def test_audit_log_resumes_after_large_torn_record_and_empty_file(tmp_path: Path) -> None:
    """A crash leaves a partial audit record or file. The node resumes after the last complete record."""
    head = log_of(tmp_path, 1)
    with (tmp_path / files_in(str(tmp_path))[0]).open("ab") as torn:
        torn.write(b'{"half' + b"x" * 200_000)
    (tmp_path / f"{head[0] + 1:020d}.log").touch()
    AuditLog(str(tmp_path)).append([Line(9, "start", "", "", "node 1")])
    assert verified(tmp_path) == 0


def test_encrypted_audit_log_hides_key_names(tmp_path: Path) -> None:
    """An attacker searches the audit log of an encrypted node for key names and user names."""
    (tmp_path / "key").write_text("ab" * 32)
    source = f"file:{tmp_path / 'key'}"
    cipher = DataKeys(str(tmp_path), source, created=True).cipher()
    for _ in range(2):
        AuditLog(str(tmp_path / "audit"), cipher=cipher).append([Line(1, "denied", "ann", "", "get planted")])
    assert all(b"planted" not in path.read_bytes() for path in (tmp_path / "audit").iterdir())
    assert verified(tmp_path / "audit", "--encryption-key", source) == 0
    assert verified(tmp_path / "audit") == 2


@pytest.mark.parametrize("name", ["redis", "peer", "admin"])
def test_public_address_without_tls_requires_insecure_flag(name: str) -> None:
    """A node is configured on a public address without TLS and users. It exits and mentions --insecure."""
    with pytest.raises(SettingsError, match=r"is reachable from other machines.*pass --insecure"):
        load(None, {name: "0.0.0.0:1"}, {})
    assert load(None, {name: "0.0.0.0:1", "insecure": True}, {}).insecure
    assert load(None, {name: "127.0.0.1:1"}, {})


def test_wrong_encryption_key_is_rejected_without_data_loss(tmp_path: Path) -> None:
    """A data directory is opened with a wrong key or no key. No data is read or lost."""
    (tmp_path / "right").write_text("ab" * 32)
    (tmp_path / "wrong").write_text("cd" * 32)
    right, wrong = f"file:{tmp_path / 'right'}", f"file:{tmp_path / 'wrong'}"
    encrypted = DataKeys(str(tmp_path), right, created=True).cipher().encrypt(b"value")
    before = (tmp_path / "keys.json").read_bytes()
    with pytest.raises(DataDirectoryError, match="does not decrypt"):
        DataKeys(str(tmp_path), wrong, created=False)
    assert (tmp_path / "keys.json").read_bytes() == before
    again = DataKeys(str(tmp_path), right, created=False)
    assert again.rotate(wrong) == 2
    assert DataKeys(str(tmp_path), wrong, created=False).cipher().decrypt(encrypted) == b"value"


def test_joining_node_needs_valid_unused_token() -> None:
    """A new node has a certificate and the cluster key, but its join token is missing, wrong or used."""
    cluster = AclCluster()
    host = cluster.hosts[cluster.hosts[1].default.core.leader]
    refused: list[object] = []
    host.administer("default", AddMember(Member(4, "host4:1")), refused.append)
    assert isinstance(refused[0], Refused)
    answer = cluster.call(host.context.node, ("COMITY.TOKEN", "INVITE", 4), within_ms=2000)
    invitation = answer.split(b"\r\n")[1].decode()
    assert host.peers.on_handshake(4, "", 1, "first", SUPPORTED, "other")
    assert host.peers.on_handshake(4, "", 1, "first", SUPPORTED, invitation) == ""
    cluster.run(500)
    assert host.peers.on_handshake(4, "", 1, "second", SUPPORTED, invitation)
    assert host.peers.on_handshake(4, "", 2, "first", SUPPORTED) == ""


def test_command_lines_have_no_secrets(tmp_path: Path) -> None:
    """A local user looks for secrets in the command lines of nodes."""
    local = LocalCluster("127.0.0.1", 9000, tmp_path, [], False, 0, tmp_path / "secrets")
    words = local._command(1, "1=a:1")
    assert words[words.index("--secrets") + 1] == str(tmp_path / "secrets/node-1")
    assert not any("pass" in word or "token" in word for word in words)
