"""The folders that `comity init` writes."""

import tomllib

import pytest
import typer

from comity.cli import certs
from comity.cli.init import init
from comity.ops.hosts.rendering import toml_string
from comity.server.config import load
from comity.server.errors import SettingsError


def test_any_text_stays_text_in_toml():
    text = "".join(map(chr, [*range(0x3000), 0x1F600, 0x10FFFF]))
    assert tomllib.loads(f"a = {toml_string(text)}") == {"a": text}


@pytest.mark.slow
def test_settings_name_the_first_usable_host_of_each_node(tmp_path):
    init(tmp_path, ["1=[fd00::1],a", "2=*.db,bücher.example", "3=c"], 'a "b"\\')
    certs.revoke("node 3", tmp_path, offline=True)
    certs.issue("4=d", tmp_path)
    first, added = (load(str(tmp_path / f"node-{node}/comity.toml"), {}, {}) for node in (1, 4))
    assert (first.cluster, first.redis, first.member_ids()) == ('a "b"\\', "[fd00::1]:6379", [1, 2, 3])
    assert [each.peer for each in added.membership()] == ["[fd00::1]:6479", "xn--bcher-kva.example:6479"]
    assert not [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077]


@pytest.mark.slow
def test_nodes_that_share_a_host_get_only_their_secrets(tmp_path):
    init(tmp_path)
    assert {each.suffix for each in (tmp_path / "node-1").iterdir()} == {".crt", ".key", ".acl"}


@pytest.mark.slow
def test_new_backup_target_changes_no_key(tmp_path):
    init(tmp_path, ["1=a"])
    init(tmp_path, backup="s3://bucket/first")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    init(tmp_path, backup="s3://bucket/second")
    assert [path.name for path, data in before.items() if path.read_bytes() != data] == ["backup.env"]


@pytest.mark.parametrize(
    "target",
    [
        "here",
        "/",
        "/tmp/a",
        "/srv/../root",
        "file:///a%0Ab",
        "s3://a\nb",
        "s3://a:b@c",
        "ftp://a/b",
        "s3:///a",
    ],
)
def test_unusable_backup_target_creates_nothing(tmp_path, target):
    with pytest.raises(typer.Exit):
        init(tmp_path / "new", ["1=a"], backup=target)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(("node", "target"), [("1=*.db", "/srv/backup"), ("1=a", "/etc/comity-backup")])
def test_backup_that_could_not_run_gets_no_folder(tmp_path, node, target):
    init(tmp_path, [node])
    with pytest.raises(typer.Exit):
        init(tmp_path, backup=target)
    assert not (tmp_path / "backup").exists()


@pytest.mark.slow
def test_repeat_for_the_same_backup_outdates_no_copy(tmp_path):
    init(tmp_path, ["1=a"], backup="/srv/backup")
    before = (tmp_path / "backup/backup.env").read_text()
    init(tmp_path, backup="/srv/backup")
    assert (tmp_path / "backup/backup.env").read_text() == before


@pytest.mark.parametrize(
    ("node", "cluster", "message"),
    [
        *((f"{node}=a", "a", "between 1 and 2147483647") for node in (1 << 31, 10**20 - 1)),
        ("²=a", "a", "must be N=HOST"),
        *((f"1={host}", "a", "not a host name") for host in ("10.0.0.256", "6379", "a." * 127 + "a")),
        ("1=a", "é" * 128, "at most 255 bytes"),
        ("1=a", "\udcff", "UTF-8"),
    ],
    ids=lambda text: ascii(text)[1:-1][:12],
)
def test_unusable_node_or_cluster_name_creates_nothing(tmp_path, capsys, node, cluster, message):
    with pytest.raises(typer.Exit):
        init(tmp_path / "new", [node], cluster)
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "flags", [{"node": 10**20}, {"members": f"1=a:1,{10**20}=b:1"}, {"cluster": "\udcff"}]
)
def test_node_rejects_an_identity_that_it_cannot_store(flags):
    with pytest.raises(SettingsError, match=r"too large|UTF-8"):
        load(None, flags, {}).host_config("")


def test_repeated_node_id_is_rejected(tmp_path, capsys):
    with pytest.raises(typer.Exit):
        init(tmp_path, ["1=a", "1=b", "3=c"])
    assert "node 1 is named twice" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
