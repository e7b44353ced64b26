"""The hints for starting a node that `comity member add`, `restore` and `certs issue` print."""

import json
from pathlib import Path

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply

from comity.cli import certs, member, restore
from comity.ops.login import Login
from comity.ops.node_status import NodeStatus
from comity.server.config import ServerConfig
from comity.server.pki_dir import create_pki_directory


def test_member_add_hint_lists_the_members_and_mentions_the_settings_file() -> None:
    addresses = {str(node): {"redis": f"h{node}:1", "peer": f"h{node}:2"} for node in (1, 2)}
    hint = member._start_hint(NodeStatus(1, "h1:1", {"addresses": addresses}), 4, "h4:2", "h4:1", "T")
    assert "--node 4 --join-token T --members 1=h1:2,2=h2:2 --peer h4:2 --redis h4:1" in hint
    assert "--config FILE --join-token T" in hint


@pytest.mark.parametrize(("cluster", "option"), [("comity", "--secure"), ("prod", "--secrets DIR")])
def test_restore_hint_names_the_tls_option_only_if_the_cluster_had_users(cluster: str, option: str) -> None:
    assert f"add {option}" in restore._start_hint(Path("d"), cluster, "", has_users=True)
    assert option not in restore._start_hint(Path("d"), cluster, "", has_users=False)


@pytest.mark.parametrize("secrets", ["", "node-1"])
def test_restore_hint_ends_with_a_new_backup_and_says_which_password_works(secrets: str) -> None:
    hint = restore._next_steps(ServerConfig(secrets=secrets), "comity.toml")
    assert "backup to a new target" in hint.splitlines()[-1]
    assert ("admin's password in the backup" in hint) == bool(secrets)


@pytest.mark.slow
def test_certs_issue_says_that_the_node_also_needs_the_encryption_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    create_pki_directory(tmp_path, "prod", {})
    certs.issue("4=h4", tmp_path)
    assert "if the nodes use --encryption-key" in capsys.readouterr().err
    (tmp_path / "encryption.key").touch()
    certs.issue("5=h5", tmp_path)
    assert f"also copy {tmp_path}/encryption.key" in capsys.readouterr().err


@pytest.mark.parametrize("token", ["", "T"])
@pytest.mark.parametrize("encrypted", [False, True])
def test_member_add_hint_has_an_encryption_key_if_the_leader_has_one(encrypted, token):
    leader = NodeStatus(1, "h1:1", {"addresses": {}, "encrypted": encrypted})
    assert ("--encryption-key" in member._start_hint(leader, 4, "h4:2", "h4:1", token)) == encrypted


@pytest.mark.parametrize("has_users", [False, True])
def test_member_add_without_tls_prints_a_token_if_the_cluster_has_users(monkeypatch, capsys, has_users):
    cluster = Cluster(1)
    cluster.elect()
    cluster.run(3000)
    if has_users:
        assert cluster.call(1, ("ACL", "SETUSER", "reader", "on"), within_ms=10_000) == b"+OK\r\n"
        cluster.run(10_000)
    status = json.loads(parse_reply(cluster.call(1, ("COMITY.STATUS",))))
    monkeypatch.setattr(member, "_leader", lambda *_: NodeStatus(1, "h1:1", status))
    monkeypatch.setattr(member, "_send_change", lambda *_: None)
    monkeypatch.setattr(member, "execute_or_exit", lambda *_: "T")
    monkeypatch.setattr(member, "current", Login)
    member.add(4, "h4:2", "h4:1")
    assert ("--join-token T" in capsys.readouterr().out) == has_users


def test_restore_beside_the_secrets_of_a_secure_cluster_starts_it_with_tls(tmp_path):
    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets" / "disk.key").touch()
    start, *rest = restore._start_hint(tmp_path, "comity", "", has_users=True).splitlines()
    assert start.endswith(" --secure")
    assert "for TLS" not in "".join(rest)
