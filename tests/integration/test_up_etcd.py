"""`comity up --etcd` with the etcdctl command that it prints, and the rights of a deployed front."""

import os
import shlex
import shutil
import signal
import socket
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import redis
from tests.support.local_cluster import COMITY, free_base
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.chaos.targets.comity_etcd import ComityEtcd
from comity.ops.deploy.fronts import RULES, USER
from comity.ops.local.cluster import FRONT_PORT

pytestmark = [
    pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcdctl is not installed"),
    pytest.mark.skipif(bool(ComityEtcd.missing_dependency()), reason=ComityEtcd.missing_dependency()),
]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def child_writing_to(parent: int, log: Path) -> int:
    for each in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"\nPPid:\t{parent}\n" in (each / "status").read_text() and (each / "fd/1").readlink() == log:
                return int(each.name)
    raise AssertionError(f"no child writes to {log}")


@pytest.mark.parametrize("flags", [pytest.param([], marks=pytest.mark.soak), ["--secure"]], ids=str)
def test_printed_command_works_and_a_killed_front_returns_and_stops_with_up(tmp_path, flags):
    base, data, output = free_base(), tmp_path.resolve() / "data", tmp_path / "output"
    port = base + FRONT_PORT[1]
    words = ["up", "--etcd", "--nodes", "1", "--no-probe", "--base-port", str(base), "--data", str(data)]
    with (
        output.open("w") as file,
        subprocess.Popen([*COMITY, *words, *flags], stdout=file, stderr=file) as up,
    ):
        try:
            until("the ready line", lambda: "\nready " in output.read_text() or up.poll() is not None)
            assert f" etcd=127.0.0.1:{port} " in output.read_text()
            printed = output.read_text().partition("for etcd's API: ")[2].splitlines()[0]
            etcdctl = [*shlex.split(printed), "--command-timeout=60s", "--dial-timeout=60s"]
            assert subprocess.check_output([*etcdctl, "put", "key", "value"], text=True) == "OK\n"

            os.kill(child_writing_to(up.pid, data / "etcd-1.log"), signal.SIGKILL)
            until("the front is back", lambda: "etcd front 1 serves again" in output.read_text())
            assert "etcd front 1 exited with code -9 (SIGKILL)" in output.read_text()
            assert subprocess.check_output([*etcdctl, "get", "key"], text=True) == "key\nvalue\n"
            status = subprocess.check_output([*COMITY, "status", "--data", str(data)], text=True)
            assert f"://127.0.0.1:{port} for keyspace etcd" in status
        finally:
            up.terminate()
            print(output.read_text())
    assert up.returncode == 0
    assert not is_listening(port)


@pytest.mark.soak
@pytest.mark.parametrize("flags", [[], ["--secure"]], ids=str)
def test_killed_front_is_reported_until_up_runs_without_fronts(tmp_path, flags):
    base, data = free_base(), tmp_path.resolve() / "data"
    words = [
        "up",
        "--nodes",
        "1",
        "--no-probe",
        "--no-restart",
        "--base-port",
        str(base),
        "--data",
        str(data),
    ]

    def status():
        return subprocess.run(
            [*COMITY, "status", "--data", data], capture_output=True, text=True, check=False
        ).stdout

    @contextmanager
    def running(*more):
        with subprocess.Popen([*COMITY, *words, *flags, *more], stdout=subprocess.PIPE, text=True) as up:
            try:
                assert any(line.startswith("ready ") for line in up.stdout)
                yield up
            finally:
                up.terminate()

    with running("--etcd") as up:
        os.kill(child_writing_to(up.pid, data / "etcd-1.log"), signal.SIGKILL)
        until("a problem", lambda: "no front serves its etcd store" in status(), pause_s=2)
    with running():
        assert "none is running for keyspace etcd" in (text := status())
        assert text.startswith("healthy")


def test_up_starts_a_standby_whose_front_waits_for_the_promotion(tmp_path):
    base = free_base()
    words = ["up", "--nodes", "1", "--no-probe", "--base-port", str(base), "--data", str(tmp_path / "data")]
    for more, command in ([], f"CLAIM {'a' * 32} primary"), (["--etcd"], "PROMOTE"):
        with subprocess.Popen([*COMITY, *words, *more], stdout=subprocess.PIPE, text=True) as up:
            try:
                assert any(line.startswith("ready ") for line in up.stdout)
                with redis.Redis("127.0.0.1", base) as client:
                    client.execute_command("COMITY.WRITES", *command.split())
                if more:
                    until(
                        "the front serves",
                        lambda: "ready etcd=" in (tmp_path / "data/etcd-1.log").read_text(),
                    )
            finally:
                up.terminate()


def test_rights_of_a_deployed_front_suffice_for_etcd_and_for_no_other_data():
    from tests.support.etcd_front import front_on  # It needs the extra.

    with Cluster(1) as cluster:
        cluster.start()
        node = cluster.node(1)
        cluster.change("ACL", "SETUSER", USER, "on", ">secret", *RULES)
        url = f"redis://{USER}:secret@{node.endpoint.redis_address}"
        with front_on(url) as front:

            def etcdctl(*words):
                command = ["etcdctl", "--endpoints", front.address, "--command-timeout=60s", *words]
                return subprocess.check_output(command, text=True)

            etcdctl("put", "key", "value", "--lease", etcdctl("lease", "grant", "600").split()[1])
            assert etcdctl("get", "key") == "key\nvalue\n"
            assert front.address in etcdctl("member", "list")
            assert etcdctl("lock", "name", "echo", "held") == "held\n"
        assert node.client().execute_command("ACL", "LOG") == []
        for words in ("GET other", "SCAN 0", "FLUSHALL", "KEYSPACE DROP etcd", "ACL SETUSER other on"):
            with redis.Redis.from_url(url) as client, pytest.raises(redis.exceptions.NoPermissionError):
                client.execute_command(*words.split())
