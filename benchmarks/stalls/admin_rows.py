"""The rows for a node with 256 shards: every route of the admin port, and the commands that describe them."""

import json
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection

from benchmarks.cliffs.servers import Server
from benchmarks.stalls.rows import Action, DataSet, Size, concurrently, read
from comity.server.admin.dashboard.pages import pages
from comity.server.admin.http import MAX_PENDING_CONNECTIONS
from comity.server.admin.key_browser.routes import MAX_CONCURRENT_REQUESTS, REQUIRED_HEADER
from comity.server.admin.probes import LIVENESS_PATH, READINESS_PATH
from comity.server.admin.routes import ROUTES, WRITE_METHODS

SHARDS = 256
ADMIN_PORT_OFFSET, CLUSTER_PORT_OFFSET = 200, 300
HEADERS = {REQUIRED_HEADER: "benchmark", "Content-Type": "application/json"}
QUERIES = {"/trace": "?id=" + "ab" * 16, "/key": "?key=wide:0", "/keys": "?match=wide:*"}
BODIES = {
    "/members": {"action": "transfer", "node": 1},
    "/keyspaces": {"words": ["INFO", "wide"]},
}
CLIENTS = {"/keys": MAX_CONCURRENT_REQUESTS, "/key": MAX_CONCURRENT_REQUESTS}


@dataclass(frozen=True, slots=True)
class Requests:
    """A row in which as many clients as the admin port accepts request these paths at once."""

    title: str
    paths: tuple[str, ...]
    writes: bool = False

    def prepare(self, server: Server, size: Size) -> Action:
        """Return the action that sends the requests."""
        clients = CLIENTS.get(self.paths[0], MAX_PENDING_CONNECTIONS)
        if len(self.paths) > 1:
            clients //= 2  # The node may count a client's last connection beside its next one.
        return partial(concurrently, clients, partial(self._send, server.ports[0] + ADMIN_PORT_OFFSET))

    def _send(self, port: int) -> list[str]:
        for path in self.paths:
            body = json.dumps(BODIES[path]) if path in BODIES else None
            with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
                connection.request(_method(path), path + QUERIES.get(path, ""), body, HEADERS)
                response = connection.getresponse()
                content = response.read()
            if response.status != 200:
                return [f"{response.status} {content[:80].decode().strip()}"]
        return []


def _method(path: str) -> str:
    return "POST" if path in ROUTES and ROUTES[path].methods == WRITE_METHODS else "GET"


def _build(server: Server, size: Size) -> None:
    shards = max(2, size.of(SHARDS))
    server.change("KEYSPACE", "CREATE", "wide", "SHARDS", shards)
    with closing(server.connect()) as connection:
        for n in range(4 * shards):  # A shard has a latency histogram once it has answered a command alone.
            connection("SET", f"wide:{n}", n)


ADMIN = DataSet(
    f"{SHARDS} shards",
    _build,
    [
        *[Requests(f"{_method(path)} {path}", (path,)) for path in (*ROUTES, LIVENESS_PATH, READINESS_PATH)],
        Requests("GET of the dashboard's files", tuple(pages())),
        *[
            read(command, clients=MAX_PENDING_CONNECTIONS)
            for command in (
                *("INFO everything", "DBSIZE", "COMITY.STATUS", "COMITY.CLUSTER", "COMITY.ROUTES"),
                *("KEYSPACE LIST", "KEYSPACE INFO wide"),
            )
        ],
        *[
            read(f"CLUSTER {name}", clients=MAX_PENDING_CONNECTIONS, port_offset=CLUSTER_PORT_OFFSET)
            for name in ("SLOTS", "SHARDS", "NODES")
        ],
    ],
    runs_on_peers=False,
)
