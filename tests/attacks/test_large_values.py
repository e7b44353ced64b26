"""Values as long as a client can make them, on three real nodes: everybody gets them, also who was away.

One short `SETRANGE` makes a value that fits into no frame; its pieces travel like pieces of anything.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.real_nodes import NodeProcess, running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.soak

END = b"the end"
LENGTH = 100_000_000
LONGEST_REQUEST = (16 << 20) - 100
MOST_MB = 700
PATIENCE_S = 120


def has(node: NodeProcess, key: str, end: bytes = END, length: int = LENGTH) -> bool:
    """Whether a linearizable read at this node finds the whole value."""
    found = (node.call("STRLEN", key), node.call("GETRANGE", key, str(-len(end)), "-1"))
    return found == (length, end)


def test_who_was_away_gets_a_value_that_fits_into_no_frame(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for bound in ("LOG", "SEGMENT"):
        monkeypatch.setenv(f"COMITY_BOUNDS_{bound}_BYTES", "1mb")
    with running_cluster(tmp_path, 3) as nodes:
        late = nodes.follower()
        late.kill()
        leader = nodes.leader()
        assert leader.call("SETRANGE", "large", str(LENGTH - len(END)), END) == LENGTH
        for number in range(8):
            more = f"more:{number}"
            until(f"{more} written", lambda: leader.call("SET", more, b"x" * 1_000_000) == b"OK", PATIENCE_S)  # noqa: B023

        def compacted() -> bool:
            status = leader.status()
            return status is not None and status["groups"]["default"]["base"] > 2

        until("the log no longer has it", compacted, PATIENCE_S)
        late.start()
        until("the value at the node that was away", lambda: late.status() and has(late, "large"), PATIENCE_S)
        assert late.most_mb() < MOST_MB
        assert "the storage engine failed" not in late.err.read_text()


def test_the_longest_request_is_carried_by_every_node(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        for node in nodes.all:
            key = f"from:{node.number}"
            value = b"x" * (LONGEST_REQUEST - len(END)) + END
            until(f"{key} written", lambda: node.call("SET", key, value) == b"OK", PATIENCE_S)  # noqa: B023
            for other in nodes.all:
                until(
                    f"{key} at node {other.number}",
                    lambda: has(other, key, length=LONGEST_REQUEST),  # noqa: B023
                    PATIENCE_S,
                )
        assert all(node.most_mb() < MOST_MB for node in nodes.all)
