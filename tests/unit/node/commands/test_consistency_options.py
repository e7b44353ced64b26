"""Per-connection and per-request options: COMITY.AT, COMITY.QUORUM and COMITY.SIBLINGS."""

from typing import Any

import pytest
from tests.support.replies import INCOMPLETE, ReplyParser

from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Case, Client
from comity.simulator.workloads.clients import encode_command

SECOND_NS = 1_000_000_000


def _run_commands(*commands: tuple[str | int, ...]) -> list[Any]:
    """Send the commands one by one on a connection to node 1 of three, and return the replies."""
    cluster = Cluster(Case(seed=1, nodes=3, clients=(Client(number=0, node=1),)))
    for process in cluster.processes.values():
        process.boot()
    cluster.world.run_until(3 * SECOND_NS)
    reader = ReplyParser(encoding="utf-8")
    replies: list[Any] = []
    cluster.send_reply = lambda connection, data: reader.feed(data)  # type: ignore[method-assign]
    process = cluster.processes[1]
    assert process.host is not None
    process.deliver(process.generation, process.host.client_input.on_connect, 77, "test")
    for command in commands:
        process.deliver(process.generation, process.host.client_input.on_data, 77, encode_command(*command))
        for _ in range(100):
            cluster.world.run_until(cluster.world.now_ns + SECOND_NS // 10)
            reply = reader.take()
            if reply is not INCOMPLETE:
                break
        replies.append(reply)
    return replies


CREATE = ("KEYSPACE", "CREATE", "q", "REPLICATION", "quorum", "CONSISTENCY", "eventual")
WEAK = ("OPTION", "r", 1, "OPTION", "w", 1)


def test_comity_at_overrides_the_level_for_one_request_only() -> None:
    replies = _run_commands(
        ("SET", "key", "value"),
        ("COMITY.AT", "eventual", "GET", "key"),
        ("COMITY.CONSISTENCY",),
        ("COMITY.AT", "nonsense", "GET", "key"),
        ("COMITY.AT", "eventual", "PING"),
    )
    assert replies[:3] == ["OK", "value", "linearizable"]
    assert "unknown consistency level" in str(replies[3])
    assert "a command that accesses keys" in str(replies[4])


def test_quorum_sizes_are_validated_against_the_replica_count() -> None:
    replies = _run_commands(
        (*CREATE, *WEAK),
        ("COMITY.QUORUM", 2, 3),
        ("COMITY.QUORUM",),
        ("SET", "q:1", "a"),
        ("COMITY.AT", "eventual", "QUORUM", 9, 9, "GET", "q:1"),
        ("GET", "q:1"),
        ("COMITY.QUORUM", "many", 1),
    )
    assert replies[:4] == ["OK", "OK", [2, 3], "OK"]
    assert "a quorum cannot exceed" in str(replies[4])
    assert replies[5] == "a"
    assert "a number of replicas" in str(replies[6])


@pytest.mark.slow
def test_unsupported_consistency_level_is_rejected_with_the_reason() -> None:
    replies = _run_commands((*CREATE, *WEAK), ("COMITY.AT", "linearizable", "GET", "q:1"))
    assert "R+W = 2 <= N = 3" in str(replies[1])


def test_comity_siblings_works_only_in_keyspaces_that_keep_siblings() -> None:
    replies = _run_commands(
        (*CREATE, *WEAK, "OPTION", "conflicts", "siblings"),
        ("SET", "q:1", "a"),
        ("COMITY.SIBLINGS", "q:1"),
        ("COMITY.SIBLINGS", "key"),
    )
    assert replies[2] == ["a"]
    assert "has no siblings" in str(replies[3])
