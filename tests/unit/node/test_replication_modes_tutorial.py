"""The output shown in docs/learning/replication-modes-tutorial.md matches a real cluster's replies."""

import shlex
from pathlib import Path
from typing import Any

import hiredis
import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

PAGE = Path(__file__).parents[3] / "docs" / "learning" / "replication-modes-tutorial.md"
CLIENT = "redis-cli -p 700"
KILLED = "## 4."
"""The heading after which the tutorial kills nodes, so that its output depends on timing."""


def commands() -> list[tuple[str, str]]:
    """Return each console command of the page with its output, joined into one line."""
    found: list[tuple[str, list[str]]] = []
    inside = False
    for line in PAGE.read_text().partition(KILLED)[0].splitlines():
        if line.startswith("```"):
            inside = line == "```console"
        elif inside and line.startswith("$ "):
            found.append((line[2:], []))
        elif inside:
            found[-1][1].append(line)
    return [(command, " ".join(lines)) for command, lines in found]


def printed(reply: Any) -> str:
    """Format a reply as redis-cli does on a terminal, joined into one line."""
    if isinstance(reply, hiredis.ReplyError):
        return f"(error) {reply}"
    if isinstance(reply, int):
        return f"(integer) {reply}"
    return f'"{reply.decode()}"'


@pytest.mark.slow
def test_tutorial_output_matches_the_cluster_until_nodes_are_killed() -> None:
    cluster = Cluster()
    cluster.elect()
    names = next(line for line, _ in commands() if line.startswith("ALL=")).removeprefix("ALL=").strip('"')
    checked = 0
    for line, expected in commands():
        if line.startswith("comity keyspace create"):
            args = shlex.split(line)
            reply = cluster.call(1, ("KEYSPACE", "CREATE", args[3], "REPLICATION", args[5]), within_ms=2000)
            assert reply == b"+OK\r\n", line
        elif line.startswith("for name in $ALL"):
            for name in names.split():
                assert cluster.call(1, ("SET", f"{name}:greeting", "hello"), within_ms=500) == b"+OK\r\n"
        elif line.startswith(CLIENT):
            node, *args = shlex.split(line.removeprefix(CLIENT))
            reply = cluster.call(int(node), tuple(args), within_ms=2000)
            shown = "OK" if reply == b"+OK\r\n" else printed(parse_replies(reply)[0])
            assert shown == expected, line
            checked += 1
        cluster.run(50)
    assert checked == 12
