"""The last release can restore and continue a backup that this version wrote before the upgrade was final."""

import subprocess
from contextlib import contextmanager

import pytest
from tests.releases.old_sources import LAST_WITH_OLDER_FORMAT, ROOT
from tests.releases.stored_data import TODAY
from tools.fixtures.cluster import CLUSTER_NAME, Cluster
from tools.fixtures.connections import TIMEOUT_S, wait_for
from tools.fixtures.program import Program

from comity.chaos.ports import free_ports
from comity.chaos.upgrade import unpack_release
from comity.ops.backup_control import backup_progress

pytestmark = [pytest.mark.soak, pytest.mark.processes]


@contextmanager
def backed_up(program, directory, ports):
    """Run a node and its backup process, and yield a connection once there is a recovery point."""
    with Cluster(program, directory, ports) as cluster:
        (node,), url = cluster.start(), cluster.url()
        target = (directory / "backup").as_uri()
        command = program.command("backup", "run", target, "--spool", "spool", "--url", url)
        with subprocess.Popen(command, cwd=directory, env=program.environment()) as process:
            try:
                wait_for("a recovery point", lambda: getattr(backup_progress(url), "newest_ms", 0))
                yield node
                program.run("backup", "stop", "--url", url, cwd=directory)
                assert process.wait(TIMEOUT_S) == 0
            finally:
                process.kill()
        cluster.stop()


def restored_list(program, directory, name):
    restored = directory / name
    source = (directory / "backup").as_uri()
    program.run("restore", source, "--data", restored, "--cluster", CLUSTER_NAME, cwd=directory)
    with Cluster(program, restored, free_ports(2)) as cluster:
        return cluster.start()[0].require("LRANGE", "list", "0", "-1")


def test_backup_survives_an_upgrade_a_rollback_and_finalization(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    release, ports = Program(source=unpack_release(LAST_WITH_OLDER_FORMAT, tmp_path)), free_ports(2)
    with backed_up(release, tmp_path, ports) as node:
        node.require("RPUSH", "list", "released")
    with backed_up(TODAY, tmp_path, ports) as node:
        node.require("RPUSH", "list", "upgraded")
    assert restored_list(release, tmp_path, "first") == ["released", "upgraded"]

    with backed_up(release, tmp_path, ports) as node:
        node.require("RPUSH", "list", "rolled back")
    with backed_up(TODAY, tmp_path, ports) as node:
        node.require("COMITY.FINALIZE")
        node.require("RPUSH", "list", "finalized")
    assert restored_list(TODAY, tmp_path, "second") == [
        "released",
        "upgraded",
        "rolled back",
        "finalized",
    ]
    with pytest.raises(RuntimeError, match="newer version"):
        restored_list(release, tmp_path, "third")
