"""A node runs in a process from which the calls that macOS lacks were removed."""

import json
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from comity.chaos.cluster import Cluster

LIKE_MACOS = """
import ctypes, fcntl, os, resource, runpy, socket, sys, time

for module, names in {
    os: "fdatasync posix_fallocate posix_fadvise sched_getaffinity pipe2 eventfd waitid",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT",
    resource: "RUSAGE_THREAD prlimit",
    time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        delattr(module, name)

os.process_cpu_count = os.cpu_count

def hide_proc(event, args):
    if event in ("open", "os.listdir") and str(args[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(args[0])

def full_sync(fd, command, *more, real=fcntl.fcntl):
    if command != fcntl.F_FULLFSYNC:
        return real(fd, command, *more)
    os.fsync(fd)
    os.write(2, f"F_FULLFSYNC {os.readlink(f'/proc/self/fd/{fd}')}\\n".encode())

sys.addaudithook(hide_proc)
fcntl.F_FULLFSYNC, fcntl.fcntl = 51, full_sync
from comity.system import calls
calls.PROC, calls._libc = "/proc/none", object()
runpy.run_module("comity", run_name="__main__")
"""


@pytest.mark.slow
def test_node_acknowledges_a_write_after_a_full_sync_and_keeps_it(tmp_path: Path) -> None:
    with Cluster(1, directory=tmp_path) as cluster:
        node, log = cluster.node(1), tmp_path / "node-1.log"
        node.command = [sys.executable, "-c", LIKE_MACOS, *node.command[3:]]
        cluster.start()
        with node.client() as client:
            before = log.read_text().count(".wal\n")
            assert client.set("key", "value")
            assert log.read_text().count(".wal\n") > before
            assert client.info("everything")["used_memory_rss"] > 0
            assert json.loads(client.execute_command("COMITY.STATUS"))["python"] == platform.python_version()
        assert (node.admin_get("/metrics", 10) or (0,))[0] == 200
        doctor = [sys.executable, "-c", LIKE_MACOS, "doctor", "--data", str(node.data)]
        url = f"redis://{node.endpoint.redis_address}"
        report = subprocess.run([*doctor, "--url", url], capture_output=True, text=True, check=False)
        assert "the open file limit is" in report.stdout, report.stderr
        assert "fsync latency" in report.stdout
        node.kill()
        cluster.start()
        with node.client() as client:
            assert client.get("key") == b"value"
