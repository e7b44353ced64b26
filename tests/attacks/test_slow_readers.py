"""Clients that request a lot of data at once get all of it if they read, and are disconnected if
they do not.
"""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.attacks.latency_monitor import assert_unharmed
from tests.support.real_nodes import Nodes, running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.no_forks  # The limit leaves little room.

MEGABYTE = b"x" * (1 << 20)
MAX_MEMORY_MB = 850
"""The peak is 490 to 810 MB, depending on how the requests interleave. All replies together are 960 MB."""


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with running_cluster(tmp_path, 1) as nodes:
        assert nodes.all[0].call("SET", "k", MEGABYTE) == b"OK"
        yield nodes


def test_reading_client_receives_80_mb_as_pipeline_and_as_one_reply(nodes: Nodes) -> None:
    node = nodes.all[0]
    with assert_unharmed(nodes, MAX_MEMORY_MB):
        connection = node.connect()
        connection.send("SET", "n", "1")
        for _ in range(80):
            connection.send("GET", "k")
        assert connection.reply() == b"OK"
        assert all(connection.reply() == MEGABYTE for _ in range(80))
        assert connection("MGET", *["k"] * 80) == [MEGABYTE] * 80


@pytest.mark.soak
def test_slow_reader_receives_whole_reply(nodes: Nodes) -> None:
    connection = nodes.all[0].connect()
    connection.send("MGET", *["k"] * 100)
    received = 0
    while received < 100 << 20:
        part = connection.socket.recv(1 << 20)
        assert part, "closed"
        received += len(part)
        # At 8 MB/s, the reply takes longer than the timeout for a client that reads nothing.
        time.sleep(0.12)


def test_clients_that_never_read_are_closed_within_memory_limit(nodes: Nodes) -> None:
    node = nodes.all[0]
    stalled: list[Any] = []
    with assert_unharmed(nodes, MAX_MEMORY_MB):
        for _ in range(12):
            connection = node.connect()
            connection.send("MGET", *["k"] * 80)
            stalled.append(connection)
        until("a stalled client is closed", lambda: "it does not take its answers" in node.output())
        assert node.call("GET", "k") == MEGABYTE
    for connection in stalled:
        connection.close()
