"""Very large values replicate to all three real nodes, including one that was down.

One short `SETRANGE` creates a value larger than any frame, so it must be transferred in chunks.
"""

from pathlib import Path

import pytest
from tests.support.real_nodes import NodeProcess, running_cluster
from tests.support.waiting import until

END = b"the end"
LENGTH = 100_000_000
LARGE_VALUE = 64 << 20
MAX_MEMORY_MB = 700
MAX_MEMORY_FOR_THREE_VALUES_MB = 1200
WAIT_S = 120


def has(node: NodeProcess, key: str, end: bytes = END, length: int = LENGTH) -> bool:
    """Return whether a linearizable read on the node finds the whole value."""
    found = (node.call("STRLEN", key), node.call("GETRANGE", key, str(-len(end)), "-1"))
    return found == (length, end)


def test_lagging_node_catches_up_on_value_larger_than_a_frame(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for bound in ("LOG", "SEGMENT"):
        monkeypatch.setenv(f"COMITY_BOUNDS_{bound}_BYTES", "1mb")
    with running_cluster(tmp_path, 3) as nodes:
        late = nodes.follower()
        late.kill()
        leader = nodes.leader()
        create = "SETRANGE", "large", str(LENGTH - len(END)), END
        until("the value is written", lambda: leader.call(*create) == LENGTH, WAIT_S)
        for number in range(8):
            more = f"more:{number}"
            until(f"{more} written", lambda: leader.call("SET", more, b"x" * 1_000_000) == b"OK", WAIT_S)  # noqa: B023

        def compacted() -> bool:
            status = leader.status()
            return status is not None and status["groups"]["default"]["base"] > 2

        until("the log is compacted", compacted, WAIT_S)
        late.start()
        until(
            "the value at the node that was away",
            lambda: late.status() and has(late, "large"),
            WAIT_S,
        )
        assert late.peak_memory_mb() < MAX_MEMORY_MB
        assert "the storage engine failed" not in late.output()


@pytest.mark.soak
def test_64_mb_value_replicates_from_every_node_without_an_election(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        for node in nodes.all:
            key = f"from:{node.number}"
            value = b"x" * (LARGE_VALUE - len(END)) + END
            until(f"{key} written", lambda: node.call("SET", key, value) == b"OK", WAIT_S)  # noqa: B023
            for other in nodes.all:
                until(
                    f"{key} at node {other.number}",
                    lambda: has(other, key, length=LARGE_VALUE),  # noqa: B023
                    WAIT_S,
                )
        assert all("keyspace has no leader" not in node.output() for node in nodes.all)
        peaks_mb = [node.peak_memory_mb() for node in nodes.all]
        assert max(peaks_mb) < MAX_MEMORY_FOR_THREE_VALUES_MB, peaks_mb
