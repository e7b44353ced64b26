"""The key browser's queries work in every replication mode, for each data type that the mode supports."""

import asyncio

import pytest
from tests.conformance.deployment import NAME, Deployment, UnsupportedError
from tests.support.replies import parse_replies

from comity.security.rights import Permissions
from comity.security.users import DEFAULT_USER
from comity.server.admin.key_browser import queries
from comity.server.admin.key_browser.session import Session

WRITES = {
    "string": "SET @string marker EX 1000",
    "hash": "HSET @hash field marker",
    "list": "RPUSH @list marker",
    "set": "SADD @set marker",
    "zset": "ZADD @zset 1 marker",
    "stream": "XADD @stream * field marker",
}


class MemorySession(Session):
    """A session on an in-memory cluster, which records the commands that it sends."""

    def __init__(self, client):
        self._rights, self._database = Permissions(b"default", DEFAULT_USER), 0
        self.client, self.sent = client, []

    async def _pipeline(self, commands):
        self.sent += commands
        client, data = self.client, b""
        client.cluster.send(client.node, client.connection, *commands)
        while len(replies := parse_replies(data)) < len(commands):
            data += client.receive_bytes()
        return replies


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "mode", ["raft", "chain", "primary-backup", "paxos", "quorum", "gossip", "engine", "byzantine"]
)
def test_keys_have_details_and_values(mode):
    deployment = Deployment(mode, 1 if mode in ("engine", "byzantine") else 2)
    written = set()
    for type_name, command in WRITES.items():
        try:
            deployment(command)
        except UnsupportedError:
            continue
        written.add(type_name)
    deployment.cluster.run(300)
    session = MemorySession(deployment.connect(2))
    page = asyncio.run(queries.search(session, f"{NAME}:*".encode(), "", b""))
    assert "string" in written
    assert ({row["type"] for row in page["keys"]}, page["cursor"]) == (written, None)
    for row in page["keys"]:
        assert (row["ttl_ms"] > 0, row["length"]) == ((True, 6) if row["type"] == "string" else (False, 1))
        assert row["bytes"] > 0
        assert "marker" in str(asyncio.run(queries.read(session, row["key"]["text"].encode(), b""))["rows"])


@pytest.mark.slow
def test_search_without_matches_stops_after_a_bounded_scan(monkeypatch):
    monkeypatch.setattr(queries, "MAX_SCANS", 3)
    deployment = Deployment("raft", 1)
    deployment("MSET " + " ".join(f"@{number} v" for number in range(1000)))
    session = MemorySession(deployment.connect())
    page = asyncio.run(queries.search(session, b"*nothing*", "", b""))
    assert (page["keys"], page["cursor"] is None, len(session.sent)) == ([], False, 3)
