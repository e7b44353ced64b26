"""Commands find the cluster of `comity up` through its data directory."""

import subprocess
import sys
from pathlib import Path

import pytest

from comity.cli import status
from comity.cli.main import main
from comity.ops.cluster_lookup import DEFAULT_DATA_DIR, DEFAULT_NODES, find_cluster
from comity.ops.local.data_dir import register_supervisor
from comity.ops.node_status import NodeStatus
from comity.ops.redis_connection import resolve_url

URL = "redis://127.0.0.1:8001,127.0.0.1:8002"


def test_the_default_is_the_cluster_running_in_this_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    DEFAULT_DATA_DIR.mkdir()
    with register_supervisor(DEFAULT_DATA_DIR, URL):
        assert resolve_url("") == ["127.0.0.1:8001", "127.0.0.1:8002"]
        assert resolve_url("redis://a:1") == ["a:1"]
    assert resolve_url("") == list(DEFAULT_NODES)


@pytest.mark.parametrize(
    ("url", "is_other"), [("redis://127.0.0.1:9001", True), ("redis://127.0.0.1:7001", False)]
)
def test_command_says_when_it_goes_to_other_ports_than_those_of_the_stopped_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str, is_other: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    DEFAULT_DATA_DIR.mkdir()
    with register_supervisor(DEFAULT_DATA_DIR, url):
        assert not find_cluster("").notice
    assert ("is stopped; using 127.0.0.1:7001" in find_cluster("").notice) == is_other


@pytest.mark.slow
def test_finding_the_local_cluster_does_not_import_the_node(tmp_path: Path) -> None:
    code = "import sys, comity.cli.shell, comity; comity.connect(); print(*sys.modules)"
    (tmp_path / DEFAULT_DATA_DIR).mkdir()
    with register_supervisor(tmp_path / DEFAULT_DATA_DIR, URL):
        loaded = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True).split()
    assert "comity.ops.local.data_dir" in loaded
    assert not {"comity.node", "comity.server.certificates"} & set(loaded)


def test_status_finds_a_cluster_by_its_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    queried: list[str] = []

    def survey(url: str) -> list[NodeStatus]:
        queried.append(url)
        return []

    monkeypatch.setattr(status, "query_members", survey)
    with pytest.raises(SystemExit, match="1"):
        main(["status", "--data", str(tmp_path)])
    assert "found no `comity up` cluster" in capsys.readouterr().err
    with register_supervisor(tmp_path, URL), pytest.raises(SystemExit, match="0"):
        main(["status", "--data", str(tmp_path)])
    assert queried == [URL]
