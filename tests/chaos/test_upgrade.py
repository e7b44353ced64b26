"""Rolling upgrades between two versions running as real processes, and the upgrade commands."""

import json
import shutil
import zipfile
from pathlib import Path

import pytest
from tests.releases.old_sources import LAST, LAST_FORMAT
from tests.support.chaos_command import comity as run
from tests.support.cli_output import run_cli, run_in_process
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster, Node
from comity.formats.versions import FLOOR, SUPPORTED

pytestmark = pytest.mark.slow


@pytest.fixture
def earlier(tmp_path: Path) -> Path:
    """Return a copy of this package that supports one format version less."""
    drafts = shutil.ignore_patterns("*.pyc.*")  # Another process's import is about to rename these.
    package = shutil.copytree(Path(comity.__file__).parent, tmp_path / "earlier" / "comity", ignore=drafts)
    with (package / "formats" / "versions.py").open("a") as file:
        file.write("SUPPORTED = Formats(SUPPORTED.oldest, SUPPORTED.newest - 1)\n")
    return package.parent


def install(node: Node, package: Path | None) -> None:
    node.stop()
    node.package = package
    node.start()


def test_upgrade_finalize_enables_config_history_and_blocks_downgrade(
    earlier: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run_command(line: str, code: int = 0) -> str:
        ended, out, err = run_cli(capsys, *line.split(), "--url", first.endpoint.redis_address)
        assert ended == code, out + err
        return out + err

    with Cluster(2) as cluster:
        first, second = cluster.nodes
        second.package = earlier
        cluster.start()
        assert "upgrade node 2 to support" in run_command("upgrade finalize", 1)
        second.stop()
        assert "node 2 is unreachable" in run_command("upgrade status", 1)
        install(second, None)
        cluster.wait_ready()
        assert json.loads(run_command("upgrade status --json"))["state"] == "upgraded"
        assert f"finalized: cluster format version {SUPPORTED.newest}" in run_command("upgrade finalize")
        assert "nothing to finalize" in run_command("upgrade finalize")

        run_command("config set slowlog-log-slower-than -1")
        run_command("config set timeout 60 --on 2")
        assert "missing value" in run_command("config set timeout", 2)
        assert json.loads(run_command("config get timeout --json"))["timeout"]["exceptions"] == {"2": "60"}
        assert "undid change 2: timeout 60 -> (not set)" in run_command("config undo")
        assert "undid change 1" in run_command("config undo")
        assert "no change is left" in run_command("config undo", 2)
        run_command("config undo 3")
        assert "timeout (not set) -> 60 (undoes 3)" in run_command("config history")
        run_command("config reset timeout --on 2")
        assert json.loads(run_command("config get --changed --json")) == {}

        install(second, earlier)
        until("the earlier version to give up", lambda: not second.running, 20)
        assert "start a newer version" in second.tail()


def test_embedded_store_upgrades_to_newest_format_automatically(earlier: Path) -> None:
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        node.package = earlier
        cluster.start()
        node.stop()
        with comity.open(str(node.data)) as store:
            assert store.node.driver is not None
            assert store.node.driver.host.context.format == SUPPORTED.newest


@pytest.mark.parametrize("source", ["nothing.whl", "no-such-revision"])
def test_unknown_earlier_version_is_rejected(source: str, tmp_path: Path) -> None:
    done = run_in_process("chaos", "--earlier", source, "--history", str(tmp_path / "history"))
    assert done.returncode == 2
    assert f"--earlier {source}" in done.stderr


@pytest.mark.parametrize("versions", [None, f"SUPPORTED = Formats(FIRST, {FLOOR - 1})"])
def test_release_before_the_previous_one_is_rejected(versions: str | None, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel := tmp_path / "comity.whl", "w") as packed:
        packed.writestr("comity/__init__.py", "")
        if versions:
            packed.writestr("comity/formats/versions.py", versions)
    done = run_in_process("chaos", "--earlier", str(wheel), "--history", str(tmp_path / "history"))
    assert (done.returncode, "is older than the previous release" in done.stderr) == (2, True)


def rolling_upgrade(source: str, written: int, faults: str, directory: Path) -> str:
    options = ("--faults", faults, "--minutes", "0.3", "--history", str(directory / "history.jsonl"))
    done = run("chaos", "--earlier", source, *options, timeout_s=600)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"from format {written} to {SUPPORTED.newest}" in done.stdout
    return done.stdout


@pytest.mark.soak
@pytest.mark.parametrize("faults", ["none", "kill,pause,move"])
def test_rolling_upgrade_from_last_release_loses_no_write(faults: str, tmp_path: Path) -> None:
    rolling_upgrade(LAST, LAST_FORMAT, faults, tmp_path)


@pytest.mark.soak
def test_rolling_upgrade_returns_no_tryagain_to_clients(earlier: Path, tmp_path: Path) -> None:
    wheel = Path(shutil.make_archive(str(earlier), "zip", earlier)).rename(tmp_path / "comity.whl")
    assert "TRYAGAIN" not in rolling_upgrade(str(wheel), SUPPORTED.newest - 1, "none", tmp_path)
