"""`comity restore` and `recover` replace no node's files, and say what the new cluster lacks."""

import socket
from contextlib import closing

import pytest
from msgspec.structs import replace
from tests.support.backend_cluster import ENGINE
from tests.support.backup_setup import directory_of, start_backup
from tests.support.cli_output import output_of
from tests.support.memory_client import started

from comity.backup.errors import BackupError, format_time
from comity.backup.replay import read_restore_point
from comity.ops.restore import node_directory, recovery, restore
from comity.server.config import ServerConfig
from comity.server.disk.datadir import SCRATCH_PREFIX, Bootstrap, DataDirectory

pytestmark = pytest.mark.no_processes


@pytest.fixture
def backup(monkeypatch):
    backup = start_backup(count=1, keyspaces=("default", "static"))
    backup.do("SET", "k", "v")
    backup.moment()
    monkeypatch.setattr(restore, "archive_at", lambda *_: backup.archive)
    return backup


def restored(*options, code=0):
    return output_of("restore", "file:///unused", *options, code=code)


def configured(folder, settings=""):
    (folder / "comity.toml").write_text(f'data = "{folder}/data"\n{settings}')
    return "--config", folder / "comity.toml"


@pytest.mark.parametrize(
    ("option", "file", "reason"),
    [
        ("--data", "identity.json", "already contains node data"),
        ("--data", "node-2/identity.json", "already contains node data"),
        ("--config", "identity.json", "is not empty"),
        ("--config", f"{SCRATCH_PREFIX}1/image", "is running or was interrupted"),
    ],
)
def test_restore_leaves_a_used_directory_as_it_is(backup, tmp_path, option, file, reason):
    options = configured(tmp_path) if option == "--config" else (option, tmp_path / "data")
    (path := tmp_path / "data" / file).parent.mkdir(parents=True)
    path.write_text("mine")
    files = set(tmp_path.rglob("*"))
    assert reason in restored(*options, code=2)
    assert (set(tmp_path.rglob("*")), path.read_text()) == (files, "mine")


def test_restore_rejects_a_node_that_is_running_or_keeps_no_files(backup, tmp_path):
    assert "has no data directory" in restored(*configured(tmp_path, 'engine = "memory"'), code=2)
    with closing(DataDirectory(str(tmp_path / "data"), "comity", 1)):
        assert "is in use by process" in restored(*configured(tmp_path), code=2)


def test_node_is_restored_only_while_the_other_members_are_stopped(tmp_path):
    with socket.socket() as peer:
        peer.bind(("127.0.0.1", 0))
        settings = ServerConfig(data=str(tmp_path), members=f"1=,2=,3=127.0.0.1:{peer.getsockname()[1]}")
        node_directory.check_destination(settings)
        peer.listen()
        with pytest.raises(BackupError, match="node 3 is running"):
            node_directory.check_destination(settings)


def test_restore_warns_of_old_keys_and_keyspaces_that_differ(backup, tmp_path):
    backup.do("KEYSPACE", "CREATE", "far", *ENGINE.split())
    backup.moment()
    options = configured(tmp_path, f'key_file = "{tmp_path}/key"')
    output = restored(*options, "--skip-external")
    for note in (
        "put a new key in",
        "static is now an ordinary",
        "not restored; see --engines",
    ):
        assert note in output
    for note in ("default is now", "admin user", "plugin", "being migrated"):
        assert note not in output


@pytest.mark.parametrize("stale", ["default", "static"])
def test_partial_recovery_point_is_restored_only_on_request(backup, tmp_path, stale):
    whole = backup.moment()
    point = read_restore_point(backup.archive, whole)
    groups = {number: replace(each, exact=each.group.name != stale) for number, each in point.groups.items()}
    point = replace(point, at_ms=point.at_ms + 1000, groups=groups)
    backup.taker.packer.end_with_recovery_point(point, whole.first)
    options = "--data", tmp_path, "--at", format_time(point.at_ms)
    assert f"or --at '{format_time(whole.at_ms)}'" in restored(*options, code=2)
    assert not list(tmp_path.iterdir())
    assert "static could not be copied" in restored(*options, "--partial")

    listing, later_ms = backup.archive.list_packs(), point.at_ms + 7_200_000
    notes = restore.gap_notes(backup.archive, listing, max(listing), later_ms, running_ms=later_ms)
    assert notes == ["the nearest recovery point is 7,200 s before --at"]


def test_recover_rejects_survivors_that_are_not_all_that_is_left_of_one_cluster(tmp_path, monkeypatch):
    def refusal(*running, code=2):
        monkeypatch.setattr(recovery, "_is_reachable", [f"host{node}:1" for node in running].__contains__)
        return output_of("recover", "--data", tmp_path, code=code)

    def cluster(key):
        return started(5, keyspaces=("default", "static"), proposals=dict.fromkeys(range(1, 6), key * 64))

    members = ",".join(f"{node}=host{node}:1" for node in range(1, 6))
    monkeypatch.setattr("tests.support.backup_setup.BOOTSTRAP", Bootstrap(members, False))
    (tmp_path / "node-1.old").mkdir()
    (tmp_path / "node-3").touch()
    assert "contains no node data" in refusal()
    survivor = directory_of(cluster("a"), 1, tmp_path)
    assert recovery.SKIPPED_KEYSPACES_NOTE in refusal(code=1)
    assert "node 2 is running and may have newer data" in refusal(2)
    assert "nodes 1, 2, 3 are a quorum" in refusal(2, 3)
    directory_of(cluster("b"), 2, tmp_path)
    assert "belong to different clusters" in refusal()
    for each in (survivor, tmp_path / "node-2"):
        (each / "identity.json").write_text("{")
    assert "no survivor is readable" in refusal()
