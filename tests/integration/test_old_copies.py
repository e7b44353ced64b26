"""Real nodes that start on old copies of their data directories."""

import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.cli_output import output_of, run_in_process
from tests.support.real_nodes import NodeProcess, running_cluster, running_node
from tests.support.waiting import until


def write_for_a_while(node: NodeProcess, value: str) -> None:
    """Keep writing until the nodes have had several chances to announce and store their progress."""
    seconds = set()  # A stall of the machine adds only one.

    def is_done() -> bool:
        node.call("SET", "key", value)
        seconds.add((node.status() or {})["uptime_s"])
        return len(seconds) >= 3

    until("the end of the writes", is_done)


def copy_directory(node: NodeProcess, target: Path) -> Path:
    node.stop()
    shutil.copytree(node.data, target, ignore=shutil.ignore_patterns("reserve"))
    node.start().ready()
    return target


def put_back(node: NodeProcess, copy: Path) -> None:
    node.kill()
    shutil.rmtree(node.data)
    shutil.copytree(copy, node.data)


def test_cluster_starts_from_three_copies_and_a_single_copy_is_refused_until_rebuilt(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        first, _, third = nodes.all
        copies = {}
        for node in nodes.all:
            copies[node] = copy_directory(node, tmp_path / f"copy-{node.number}")
            write_for_a_while(node, f"after copy {node.number}")
        for node in nodes.all:
            node.kill()
        for node, copy in copies.items():
            put_back(node, copy)
        for node in reversed(nodes.all):
            node.start()
        for node in nodes.all:
            node.ready()
        until("the newest copy's data", lambda: first.call("GET", "key") == b"after copy 2")
        assert "acknowledged writes may be lost" in third.output()
        status = run_in_process("status", "--url", f"redis://127.0.0.1:{first.port}")
        assert "came back with old data" in status.stdout

        copy = copy_directory(third, tmp_path / "last")
        write_for_a_while(third, "kept")
        put_back(third, copy)
        third.start()
        until("the refusal", lambda: "outdated" in (third.status() or {}).get("health", ""))
        assert "comity rebuild" in (third.status() or {})["health"]
        assert "old copy" in third.call("SET", "key", "lost")
        assert "stopped process" in output_of("rebuild", 3, "--data", third.data, "--seconds", 0, code=1)
        third.wait_exit()
        third.start()
        output_of("rebuild", 3, "--data", third.data, "--seconds", 30)
        until("the rebuilt node's data", lambda: third.call("GET", "key") == b"kept")


def abandon_a_history(servers: list[NodeProcess], witness: NodeProcess, directory: Path) -> None:
    """Put the servers back to copies and write to them, while the witness is off and remembers more."""
    for node in servers:
        node.stop()
        shutil.copytree(
            node.data, directory / f"copy-{node.number}", ignore=shutil.ignore_patterns("reserve")
        )
    for node in servers:
        node.start()
    until("a write", lambda: witness.call("SET", "stock", "500") == b"OK")
    for _ in range(20):
        until("a write", lambda: witness.call("SET", "price", "abandoned") == b"OK")
    witness.stop()
    for node in servers:
        put_back(node, directory / f"copy-{node.number}")
    for node in servers:
        node.start()
    servers[0].ready()
    for _ in range(40):
        until("a write", lambda: servers[0].call("MSET", "price", "after", "lock", "A") == b"OK")


def output_after_stopping(node: NodeProcess) -> str:
    """Start a node that remembers an abandoned history, and send it commands until it exits."""

    def has_exited() -> bool:
        with suppress(OSError):
            assert node.call("GET", "price") != b"abandoned"
            assert node.call("SET", "lock", "B", "NX") != b"OK"
        return not node.process.running

    node.start()
    until("the node's exit", has_exited)
    return node.output()


@pytest.mark.slow
def test_voter_of_an_abandoned_history_stops_until_it_is_rebuilt(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        first, second, third = nodes.all
        abandon_a_history([first, second], third, tmp_path)
        for _ in range(2):  # A supervisor starts it again.
            assert "comity rebuild" in output_after_stopping(third)
        status = run_in_process("status", "--url", f"redis://127.0.0.1:{first.port}")
        assert "degraded" in status.stdout.splitlines()[0]
        output_of("rebuild", 3, "--data", third.data, "--seconds", 0, code=1)
        third.start()
        output_of("rebuild", 3, "--data", third.data, "--seconds", 30)
        expected = [b"after", b"A", None]
        until("the new history", lambda: third.call("MGET", "price", "lock", "stock") == expected)


@pytest.mark.slow
def test_gateway_of_an_abandoned_history_stops_until_its_directory_is_emptied(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path, 1) as nodes,
        running_node(tmp_path, node=4, members=nodes.members, gateway=True, with_database_0=True) as gateway,
    ):
        gateway.start().ready()
        abandon_a_history(nodes.all, gateway, tmp_path)
        for _ in range(2):
            assert "start it on an empty one" in output_after_stopping(gateway)
        shutil.rmtree(gateway.data)
        gateway.start().ready()
        assert gateway.call("MGET", "price", "lock", "stock") == [b"after", b"A", None]
