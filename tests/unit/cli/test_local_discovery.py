"""Commands find the cluster of `comity up` through its data directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from comity.cli import status
from comity.cli.main import main
from comity.ops.cluster_lookup import DEFAULT_DATA_DIR, DEFAULT_NODES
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
