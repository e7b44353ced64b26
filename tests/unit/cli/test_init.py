"""The folders that `comity init` writes."""

import tomllib

import pytest
import typer

from comity.cli import certs
from comity.cli.init import init
from comity.ops.hosts.rendering import toml_string
from comity.server.config import load


def test_any_text_stays_text_in_toml():
    text = "".join(map(chr, [*range(0x3000), 0x1F600, 0x10FFFF]))
    assert tomllib.loads(f"a = {toml_string(text)}") == {"a": text}


def test_settings_name_the_first_usable_host_of_each_node(tmp_path):
    init(tmp_path, ["1=[fd00::1],a", "2=*.db,bücher.example", "3=c"], 'a "b"\\')
    certs.revoke("node 3", tmp_path)
    certs.issue("4=d", tmp_path)
    first, added = (load(str(tmp_path / f"node-{node}/comity.toml"), {}, {}) for node in (1, 4))
    assert (first.cluster, first.redis, first.member_ids()) == ('a "b"\\', "[fd00::1]:6379", [1, 2, 3])
    assert [each.peer for each in added.membership()] == ["[fd00::1]:6479", "xn--bcher-kva.example:6479"]
    assert not [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077]


def test_nodes_that_share_a_host_get_only_their_secrets(tmp_path):
    init(tmp_path)
    assert {each.suffix for each in (tmp_path / "node-1").iterdir()} == {".crt", ".key", ".acl"}


def test_new_backup_target_changes_no_key(tmp_path):
    init(tmp_path, ["1=a"])
    init(tmp_path, backup="s3://bucket/first")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    init(tmp_path, backup="s3://bucket/second")
    assert [path.name for path, data in before.items() if path.read_bytes() != data] == ["backup.env"]


@pytest.mark.parametrize(
    "target", ["here", "/", "/tmp/a", "/srv/../root", "file:///a%0Ab", "s3://a\nb", "s3://a:b@c", "ftp://a/b"]
)
def test_unusable_backup_target_creates_nothing(tmp_path, target):
    with pytest.raises(typer.Exit):
        init(tmp_path / "new", ["1=a"], backup=target)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("node", "target"), [("1=*.db", "/srv/backup"), ("1=a", "/etc/comity-backup")])
def test_backup_that_could_not_run_gets_no_folder(tmp_path, node, target):
    init(tmp_path, [node])
    with pytest.raises(typer.Exit):
        init(tmp_path, backup=target)
    assert not (tmp_path / "backup").exists()


def test_repeated_node_id_is_reported(tmp_path, capsys):
    init(tmp_path, ["1=a", "1=b", "3=c"])
    assert "names node 1 again" in capsys.readouterr().err
