"""A node that is known to belong to a cluster forms no new one."""

import json
from pathlib import Path

import pytest
import typer

from comity.cli import doctor, serve
from comity.ops.node_status import NoNodeReachableError
from comity.ops.redis_connection import LOGIN_REQUIRED
from comity.server.config import ServerConfig
from comity.server.disk.datadir import DataDirectory
from comity.server.errors import DataDirectoryError
from comity.server.expectations import check_data, record_data
from comity.server.replacement import Replacement


@pytest.fixture(autouse=True)
def known_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("expect-data").touch()
    Path("node.toml").write_text('secrets = "."\ndata = "data"\n')


def check(**settings):
    check_data(ServerConfig(secrets=".", data="data", **settings))


def give_data():
    Path("data/wal").mkdir(parents=True)
    Path("data/wal/0.wal").touch()


@pytest.mark.parametrize("members", ["", "1=a:1/a:2,2=b:1/b:2,3=c:1/c:2"])
@pytest.mark.parametrize("left", [".", "data", "data/lost+found", "data/wal"])
def test_known_node_without_data_exits_with_advice_and_writes_nothing(left, members, capsys):
    Path(left).mkdir(parents=True, exist_ok=True)
    before = set(Path().rglob("*"))
    with pytest.raises(typer.Exit) as raised:
        serve.serve("node.toml", members=members, insecure=True)
    assert raised.value.exit_code == 1, "systemd must try again, for a late mount or a rebuild"
    error = capsys.readouterr().err
    assert all(step in error for step in ("mount it", "rebuild 1", "deploy restore", "expect-data"))
    assert set(Path().rglob("*")) == before


@pytest.mark.parametrize("settings", [{"joining": True}, {"invitation": "ab"}])
def test_known_node_may_join_unless_its_identity_file_would_form_a_cluster(settings):
    check(**settings)
    DataDirectory("data", "comity", 1).close()
    with pytest.raises(DataDirectoryError):
        check(**settings)


@pytest.mark.parametrize(
    "remedy",
    [
        give_data,
        lambda: Replacement(place=1, node=1001, replaces=1, members="").write(Path("data")),
        Path("expect-data").unlink,
    ],
    ids=["mount or restore", "rebuild", "start anew"],
)
def test_each_advised_step_lets_the_node_start(remedy):
    Path("data").mkdir()
    with pytest.raises(DataDirectoryError):
        check()
    remedy()
    check()


@pytest.mark.parametrize(
    ("has_data", "error", "url", "problems"),
    [
        (True, LOGIN_REQUIRED, "", []),
        (True, LOGIN_REQUIRED, "a:1", ["nodes"]),
        (True, "timed out", "", ["nodes"]),
        (False, LOGIN_REQUIRED, "", ["data"]),
        (False, "refused", "", ["data"]),
    ],
)
def test_doctor_on_a_host_fails_for_lost_data_but_not_for_lack_of_a_login(
    monkeypatch, capsys, has_data, error, url, problems
):
    def fail(_):
        raise NoNodeReachableError(error)

    if has_data:
        give_data()
    monkeypatch.setattr(doctor, "query_members", fail)
    monkeypatch.setattr(doctor, "lock_holder", lambda _: int(has_data))
    for name in "check_ports", "check_limits", "check_disk", "check_wal":
        monkeypatch.setattr(doctor.machine, name, lambda *_: ())
    with pytest.raises(typer.Exit) as raised:
        doctor.doctor(url=url, config="node.toml", as_json=True)
    found = [each["subject"] for each in json.loads(capsys.readouterr().out) if each["level"] == "problem"]
    assert (found, raised.value.exit_code) == (problems, len(problems))


def test_node_in_a_container_advises_only_steps_that_work_there(monkeypatch):
    monkeypatch.setenv("COMITY_CONTAINER", "true")
    with pytest.raises(DataDirectoryError, match=r"operating/kubernetes.*--no-installed") as raised:
        check()
    assert "comity deploy" not in str(raised.value)


def test_node_that_has_served_expects_data_in_that_directory_only():
    Path("expect-data").unlink()
    for data in ("data", "data", "other\nname"):
        record_data(ServerConfig(secrets=".", data=data), pytest.fail)
    assert len(Path("expect-data").read_text().splitlines()) == 2
    with pytest.raises(DataDirectoryError):
        check()
    check_data(ServerConfig(secrets=".", data="another cluster"))


def test_node_leaves_the_file_of_an_installer_which_holds_for_any_directory():
    record_data(ServerConfig(secrets=".", data="other"), pytest.fail)
    with pytest.raises(DataDirectoryError):
        check()


def test_node_that_cannot_write_the_file_logs_that_and_keeps_a_link_to_it():
    Path("expect-data").unlink()
    Path("expect-data").symlink_to("volume/expect-data")
    events = []
    record_data(ServerConfig(secrets=".", data="data"), lambda event, **_: events.append(event))
    assert events == ["expect-data is missing"]
    assert Path("expect-data").is_symlink()
