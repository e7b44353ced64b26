"""A node with lost or corrupt files exits with one error line, and following its advice restores service."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster, running_node
from tests.support.waiting import until

from comity.chaos.ports import free_ports

OK = frozenset({b"OK", "OK"})
Damage = Callable[[Path], object]


def assert_start_fails(node: NodeProcess, *texts: str) -> str:
    """Start the node, assert that it exits with one error line containing `texts`, and return that line."""
    code, output = node.start().wait_exit()
    errors = [line for line in output.splitlines() if line.startswith("comity: ")]
    assert (code, len(errors)) == (1, 1), output
    assert "Traceback" not in output
    for text in texts:
        assert text in errors[0], errors[0]
    return errors[0]


def write_some(node: NodeProcess, size: int = 5) -> None:
    connection = node.connect()
    for number in range(20):
        assert connection("SET", f"key{number}", "v" * size) in OK
    connection.close()


def segment_of(data: Path) -> Path:
    return max((data / "wal").iterdir())


def before_the_last_write(segment: Path) -> bytes:
    """Return the frames before that of the last acknowledged write, or if it is absent, all but the last.

    The node may have been killed while it wrote a later frame of its own, which it would not miss.
    """
    whole = segment.read_bytes()
    return whole[: whole.rindex(b"CWL1", 0, whole.rfind(b"key19"))]


def cut_between_frames(data: Path) -> None:
    """Truncate the WAL at a frame boundary, as an interrupted copy might, so that it still looks valid."""
    segment = segment_of(data)
    segment.write_bytes(before_the_last_write(segment))


def cut_in_a_frame(data: Path) -> None:
    segment = segment_of(data)
    segment.write_bytes(before_the_last_write(segment)[:-3])


def remove_the_last_segment(data: Path) -> None:
    segment_of(data).unlink()


def test_wal_missing_durable_frames_is_rejected_until_operator_overrides(
    tmp_path: Path,
) -> None:
    with running_node(tmp_path) as node:
        node.start().ready()
        write_some(node)
        node.kill()
        shutil.copytree(node.data, tmp_path / "whole")
        for cut in (remove_the_last_segment, cut_in_a_frame, cut_between_frames):
            shutil.rmtree(node.data)
            shutil.copytree(tmp_path / "whole", node.data)
            cut(node.data)
            output = assert_start_fails(node, "it ends with frame ", " were durable", "comity rebuild")
        Path(output.partition("single-node cluster, remove ")[2].partition(" and restart")[0]).unlink()
        node.start().ready()
        assert node.call("GET", "key18") == b"vvvvv"
        assert node.call("SET", "after", "1") in OK


@pytest.mark.soak
@pytest.mark.parametrize(
    "damage",
    [
        lambda data: max((data / "state").glob("*.sst")).write_bytes(b"junk" * 1000),
        lambda data: max((data / "state").glob("*.sst")).unlink(),
        lambda data: (data / "state" / "CURRENT").write_bytes(b"junk"),
    ],
    ids=["junk in a table", "no table", "junk in CURRENT"],
)
def test_member_with_damaged_engine_repairs_itself_at_start(tmp_path: Path, damage: Damage) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        lost = nodes.follower()
        write_some(lost, 500_000)  # Write enough that the log is compacted.
        assert lost.stop() == 0
        write_some(nodes.leader())
        damage(lost.data)
        assert lost.start().ready().call("GET", "key19") == b"vvvvv"
        assert (lost.data / "damaged-state-1").is_dir()


@pytest.mark.soak
@pytest.mark.parametrize(
    "damage", [lambda data: shutil.rmtree(data / "state"), cut_between_frames], ids=["no state", "log cut"]
)
def test_member_with_damaged_disk_fails_to_start_and_can_be_replaced(tmp_path: Path, damage: Damage) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        lost = nodes.follower()
        write_some(lost, 500_000)  # Write enough that the log is compacted.
        assert lost.stop() == 0
        write_some(nodes.leader())
        damage(lost.data)
        assert_start_fails(lost, "comity rebuild")
        replace(nodes, lost, tmp_path)


def replace(nodes: Nodes, lost: NodeProcess, directory: Path) -> None:
    """Replace the lost node, following docs/operating/replacing-a-node.md."""
    leader = nodes.leader()
    assert member(leader, "remove", str(lost.number)) == f"node {lost.number} was removed\n"
    redis, peer, admin = free_ports(3)
    successor = NodeProcess(directory, 4, (redis, peer, admin), members=nodes.members, joining=True)
    try:
        successor.start()
        until("the new node responds", successor.status)
        assert (
            member(leader, "add", "4", f"127.0.0.1:{peer}", f"127.0.0.1:{redis}")
            == "node 4 was added as a learner\n"
        )
        until("promoted", lambda: member(leader, "promote", "4") == "node 4 was promoted to a voter\n")
        successor.ready()
        assert successor.call("GET", "key19") == b"vvvvv"
    finally:
        successor.kill()


def member(leader: NodeProcess, *words: str) -> str:
    """Run `comity member` and return its stdout."""
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "comity",
            "member",
            *words,
            "--url",
            f"redis://127.0.0.1:{leader.port}",
        ],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return done.stdout
