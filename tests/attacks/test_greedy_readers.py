"""Clients that ask for much at once: those that read get all of it, those that do not are closed in the
end."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.attacks.watch import unharmed
from tests.support.real_nodes import Nodes, running_cluster
from tests.support.waiting import until

MEGABYTE = b"x" * (1 << 20)
MOST_MB = 700


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with running_cluster(tmp_path, 1) as nodes:
        assert nodes.all[0].call("SET", "k", MEGABYTE) == b"OK"
        yield nodes


def test_who_reads_gets_eighty_answers_of_a_megabyte_and_one_of_eighty(nodes: Nodes) -> None:
    node = nodes.all[0]
    with unharmed(nodes, MOST_MB):
        talk = node.talk()
        talk.send("SET", "n", "1")
        for _ in range(80):
            talk.send("GET", "k")
        assert talk.reply() == b"OK"
        assert all(talk.reply() == MEGABYTE for _ in range(80))
        assert talk("MGET", *["k"] * 80) == [MEGABYTE] * 80


@pytest.mark.soak
def test_a_slow_reader_gets_everything_too(nodes: Nodes) -> None:
    talk = nodes.all[0].talk()
    talk.send("MGET", *["k"] * 100)
    received = 0
    while received < 100 << 20:
        part = talk.socket.recv(1 << 20)
        assert part, "closed"
        received += len(part)
        # Eight megabytes a second: all of it takes longer than the node waits for one that takes nothing.
        time.sleep(0.12)


def test_those_who_never_read_make_no_node_larger_than_its_bound(nodes: Nodes) -> None:
    node = nodes.all[0]
    deaf: list[Any] = []
    with unharmed(nodes, MOST_MB):
        for _ in range(12):
            talk = node.talk()
            talk.send("MGET", *["k"] * 80)
            deaf.append(talk)
        until("some are closed", lambda: "it does not take its answers" in node.err.read_text())
        assert node.call("GET", "k") == MEGABYTE
    for talk in deaf:
        talk.close()
