"""Large values and replies in leaderless keyspaces, on three real nodes with default settings.

An overloaded node may reject requests, but must not exceed its memory limit, exit, or lose acknowledged
writes. In CI, `unit/node/groups/test_keyed_memory_bounds.py` checks the same limits in virtual time.
"""

import threading
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.soak

LONG = 15_000_000
MAX_MEMORY_MB = 1500
"""The allowed peak memory per node, stricter than the product's limit of 2,500 MB."""
REJECTIONS = ("TRYAGAIN", "CLUSTERDOWN", "INDETERMINATE")


def peak_memory_mb(nodes: Nodes) -> list[int]:
    """Return each node's peak resident memory in megabytes."""
    return [node.peak_memory_mb() for node in nodes.all]


def expect(node: NodeProcess, wanted: Any, *words: str | bytes) -> None:
    """Retry the command until the node replies with `wanted`."""
    until(f"{words[:2]!r} is answered by {wanted!r}", lambda: node.call(*words) == wanted, 120)


def create(nodes: Nodes, kind: str) -> None:
    assert nodes.change("KEYSPACE", "CREATE", "k", "REPLICATION", kind) == b"OK"
    for node in nodes.all:
        expect(node, b"OK", "SET", "k:first", "1")


def answers(nodes: Nodes, *commands: tuple[str | bytes, ...]) -> list[str]:
    """Pipeline the commands, and return each reply's length if it is bytes, or else its first word."""
    connection = nodes.all[0].connect()
    connection.socket.settimeout(300)
    for command in commands:
        connection.send(*command)
    found = [connection.reply() for _ in commands]
    connection.close()
    return [str(len(reply)) if isinstance(reply, bytes) else str(reply).partition(" ")[0] for reply in found]


def check(nodes: Nodes) -> None:
    """Assert that the nodes stay within the memory limit and serve requests, before and after a restart."""
    assert max(peak_memory_mb(nodes)) < MAX_MEMORY_MB, peak_memory_mb(nodes)
    for node in nodes.all:
        expect(node, b"OK", "SET", "k:last", "3")
    for node in nodes.all:
        node.kill()
    for node in nodes.all:
        node.start()
    for node in nodes.all:
        node.ready(timeout_s=120)  # The nodes replay a large WAL.
    for node in nodes.all:
        expect(node, b"3", "GET", "k:last")
    assert max(peak_memory_mb(nodes)) < MAX_MEMORY_MB, peak_memory_mb(nodes)


def test_setrange_amplification_stays_within_memory_limit(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        create(nodes, "paxos")
        found = answers(nodes, *(("SETRANGE", f"k:{i}", str(LONG - 1), "x") for i in range(100)))
        counts = Counter(found)
        assert set(counts) <= {str(LONG), *REJECTIONS}, counts
        confirmed = next((i for i in reversed(range(100)) if found[i] == str(LONG)), None)
        if confirmed is not None:
            expect(nodes.all[1], LONG, "STRLEN", f"k:{confirmed}")
        check(nodes)


def test_concurrent_large_writes_stay_within_memory_limit(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        create(nodes, "quorum")
        found: list[str] = []

        def write(client: int) -> None:
            found.extend(answers(nodes, *(("SET", f"k:{client}:{i}", b"x" * LONG) for i in range(3))))

        clients = [threading.Thread(target=write, args=(client,)) for client in range(7)]
        for thread in clients:
            thread.start()
        for thread in clients:
            thread.join()
        assert set(found) <= {"2", *REJECTIONS}, Counter(found)
        assert "over the limit" not in "".join(node.output() for node in nodes.all)
        check(nodes)


@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_pipelined_reads_of_large_value_stay_within_memory_limit(kind: str, tmp_path: Path) -> None:
    length = LONG if kind != "gossip" else 4_000_000
    with running_cluster(tmp_path, 3) as nodes:
        create(nodes, kind)
        expect(nodes.all[0], b"OK", "SET", "k:long", b"x" * length)
        found = answers(nodes, *[("GET", "k:long")] * 200)
        assert set(found) <= {str(length), *REJECTIONS}, Counter(found)
        check(nodes)


def test_many_ttl_changes_of_large_value_stay_within_memory_limit(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        create(nodes, "gossip")
        expect(nodes.all[0], b"OK", "SET", "k:long", b"x" * 4_000_000)
        found = answers(nodes, *(("EXPIRE", "k:long", str(1000 + i)) for i in range(300)))
        assert set(found) <= {"1", *REJECTIONS}, Counter(found)
        check(nodes)
