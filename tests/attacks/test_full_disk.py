"""On a full disk, a real node keeps running, loses no acknowledged write, and recovers once space
is freed.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.real_nodes import NodeProcess, Nodes, running_node
from tests.support.waiting import until

OK = frozenset({b"OK", "OK"})
VALUE = os.urandom(50_000).hex()
SMALL_BOUNDS = {"COMITY_BOUNDS_LOG_BYTES": "8mb", "COMITY_BOUNDS_FLUSH_INTERVAL_NS": "200ms"}
"""Limits that make the storage engine flush often enough to hit the full disk too."""

Mount = Callable[[str, int], Path]


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Mount]:
    """Yield a function that mounts a tmpfs with a given name and size in megabytes."""
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("a small file system can only be mounted by root")
    mounted: list[Path] = []

    def make(name: str, megabytes: int) -> Path:
        path = tmp_path / name
        path.mkdir()
        options = f"size={megabytes}m"
        command = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(path)]
        done = subprocess.run(command, capture_output=True, check=False)
        if done.returncode:
            pytest.skip(f"a small file system cannot be mounted here: {done.stderr.decode().strip()}")
        mounted.append(path)
        return path

    yield make
    for path in mounted:
        subprocess.run(["umount", "-l", str(path)], check=False)


def fill(disk: Path) -> None:
    """Use up all free space on the disk. The node's own ballast file is untouched."""
    with (disk / "ballast").open("ab", buffering=0) as ballast:
        for size in (1 << 20, 4096, 1):
            try:
                while True:
                    ballast.write(bytes(size))
            except OSError:
                continue


def assert_running(nodes: Nodes) -> None:
    for node in nodes.all:
        assert node.process.running, node.output()[-3000:]


def write_until_rejected(node: NodeProcess, start: int) -> list[int]:
    """Write until the node reports a full disk, and return the numbers of the acknowledged keys."""
    connection = node.connect()
    acknowledged = []
    answer: Any = None
    for number in range(start, start + 3000):
        answer = connection("SET", f"key{number}", VALUE)
        if answer in OK:
            acknowledged.append(number)
        elif str(answer).startswith("MISCONF this node cannot write to its disk"):
            break
        else:
            assert str(answer).startswith(("INDETERMINATE", "TRYAGAIN", "CLUSTERDOWN")), answer
    assert str(answer).startswith("MISCONF"), answer
    connection.close()
    return acknowledged


def assert_has_keys(node: NodeProcess, numbers: list[int]) -> None:
    connection = node.connect()
    for number in numbers:
        assert until(f"key{number}", lambda: connection("STRLEN", f"key{number}")) == len(VALUE)  # noqa: B023
    connection.close()


def test_node_on_full_disk_serves_reads_and_resumes_writes_when_space_is_freed(
    tmp_path: Path, mount: Mount
) -> None:
    disk = mount("disk", 64)
    with running_node(tmp_path, data=disk / "node") as node:
        node.environment = SMALL_BOUNDS
        node.start().ready()
        acknowledged = write_and_fill_disk(node, disk, range(50))
        until("no writes", lambda: probe_status(node, "/readyz?writes") == 503)
        until("ready for reads", lambda: probe_status(node, "/readyz") == 200)
        node.kill()
        node.start().ready()
        assert_has_keys(node, [0, 49])
        (disk / "ballast").unlink()
        until("writes again", lambda: node.call("SET", "after", "1") in OK)
        until("ready for writes", lambda: probe_status(node, "/readyz?writes") == 200)
        node.kill()
        node.start().ready()
        assert_has_keys(node, acknowledged)


def probe_status(node: NodeProcess, target: str) -> int:
    return (node.process.admin_get(target) or (0, b""))[0]


def write_and_fill_disk(node: NodeProcess, disk: Path, first: range) -> list[int]:
    """Write some keys, fill the disk, write until rejected, and return the numbers of the
    acknowledged keys.
    """
    until("the reserve", (node.data / "reserve").exists)
    for number in first:
        assert node.call("SET", f"key{number}", VALUE) in OK
    fill(disk)
    acknowledged = [*first, *write_until_rejected(node, 1000)]
    assert_has_keys(node, [first[0], first[-1]])
    return acknowledged


@pytest.mark.soak
def test_cluster_on_full_disks_serves_reads_and_resumes_writes_when_space_is_freed(
    tmp_path: Path, mount: Mount
) -> None:
    disks = [mount(f"disk{number}", 100) for number in (1, 2, 3)]
    nodes = Nodes(tmp_path, 3)
    try:
        for node, disk in zip(nodes.all, disks, strict=True):
            node.flags["data"] = disk / "node"
            node.environment = SMALL_BOUNDS
            node.start()
        for node in nodes.all:
            node.ready()
        until("reserves", lambda: all((node.data / "reserve").exists() for node in nodes.all))
        for number in range(100):
            assert nodes.all[number % 3].call("SET", f"key{number}", VALUE) in OK
        for disk in disks:
            fill(disk)
        acknowledged = [*range(100)]
        for number, node in enumerate(nodes.all, 1):
            acknowledged += write_until_rejected(node, 10_000 * number)
        assert_running(nodes)
        assert all("disk full, reserve in use" in node.output() for node in nodes.all)
        # A node stops writes while its engine still has room. The engine fails only if that is taken too.
        for disk in disks:
            fill(disk)
        nodes.all[0].call("DEL", "key50")
        acknowledged.remove(50)
        for node in nodes.all:
            until("a failed flush", lambda: "state engine cannot write" in node.output())  # noqa: B023
        assert_running(nodes)
        for node in nodes.all:
            assert_has_keys(node, [0, 99])
        restarted = nodes.follower()
        restarted.kill()
        restarted.start().ready()
        assert_has_keys(restarted, [0, 99])
        for disk in disks:
            (disk / "ballast").unlink()
        for node in nodes.all:
            until("writes again", lambda: node.call("SET", "after", "1") in OK)  # noqa: B023
        assert_running(nodes)
        for node in nodes.all:
            node.kill()
        for node in nodes.all:
            node.start()
        for node in nodes.all:
            node.ready()
            assert_has_keys(node, acknowledged)
    finally:
        for node in nodes.all:
            node.kill()


def test_wal_does_not_fill_small_disk_when_state_is_small(tmp_path: Path, mount: Mount) -> None:
    with running_node(tmp_path, data=mount("disk", 40) / "node") as node:
        node.start().ready()
        connection = node.connect()
        for number in range(900):  # Ninety megabytes of WAL for one key.
            assert connection("SET", "key", f"{number} {VALUE}") in OK
        assert connection("STRLEN", "key") == len(f"899 {VALUE}")


@pytest.mark.soak
def test_deleting_keys_on_full_disk_lets_writes_resume(tmp_path: Path, mount: Mount) -> None:
    disk = mount("disk", 100)
    with running_node(tmp_path, data=disk / "node") as node:
        node.start().ready()
        connection = node.connect()
        count = 0

        def fill_with_data() -> None:
            nonlocal count
            since = time.monotonic()
            while time.monotonic() - since < 6:  # Shortening the log frees some space at first.
                answer = connection("SET", f"key{count}", os.urandom(100_000))
                if answer in OK:
                    count, since = count + 1, time.monotonic()
                else:
                    assert str(answer).startswith("MISCONF"), answer
                    time.sleep(0.2)

        fill_with_data()
        assert count > 500, "more than half of the disk is usable"
        free = shutil.disk_usage(disk).free
        for number in range(0, count, 4):
            assert connection("DEL", f"key{number}") == 1
        until("space", lambda: shutil.disk_usage(disk).free > free + count // 5 * 100_000)
        until("writes again", lambda: connection("SET", "after", "1") in OK)
        assert all(connection("STRLEN", f"key{number}") == 100_000 for number in range(1, count, 4))
        fill_with_data()
        assert connection("FLUSHALL") in OK
        until("space", lambda: shutil.disk_usage(disk).used < 20 << 20)
        until("writes again", lambda: connection("SET", "after", "1") in OK)
