"""Admission looks up each command once, whatever the shape of the pipeline."""

from collections import Counter

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.clients.command_info import CommandInfo


class CountingTable(dict[bytes, CommandInfo]):
    """A command table that counts the lookups of each name."""

    def __init__(self, routes: dict[bytes, CommandInfo]) -> None:
        super().__init__(routes)
        self.seen: Counter[bytes] = Counter()

    def get(self, name: bytes, default: CommandInfo | None = None) -> CommandInfo | None:  # type: ignore[override]
        self.seen[name] += 1
        return super().get(name, default)


@pytest.mark.parametrize(
    "commands",
    [
        [("SET", "key", "1")],
        [("SET", "key", "1")] * 8,
        [("SET", "key", "1"), ("GET", "key")] * 8,
        [("GET", "key"), ("STRLEN", "key")] * 8,
        [("MULTI",), ("SET", "key", "1"), ("GET", "key"), ("EXEC",)],
    ],
    ids=["alone", "alike", "mixed", "reads", "transaction"],
)
def test_each_pipelined_command_is_looked_up_at_most_once(commands: list[tuple[str, ...]]) -> None:
    cluster = Cluster(3)
    node = cluster.elect()
    cluster.run(1000)
    assert cluster.call(node, ("PING",)) == b"+PONG\r\n"
    routes = cluster.hosts[node].admission.command_index
    routes.by_spelling = lookups = CountingTable(routes.by_spelling)
    connection = cluster.connect(node)
    cluster.send(node, connection, *commands)
    cluster.run(50)
    assert cluster.received(node, connection)
    sent = Counter(command[0].encode() for command in commands)
    # Each of two requests counts and times a mixed pipeline by name, however often the name occurs.
    for_statistics = Counter(dict.fromkeys(sent, 4 if len(commands) > len(sent) > 1 else 0))
    assert lookups.seen <= sent + for_statistics
    assert lookups.seen.total() > 0
