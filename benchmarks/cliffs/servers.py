"""Starts the servers under test: comity in several configurations, and its peers Kvrocks and Valkey."""

import json
import os
import random
import re
import shutil
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tools.fixtures.old_status import with_changes

from benchmarks.cliffs.connection import Command, Connection, flat, wait_for
from comity.ops.settled import cancellations, unsettled_reasons

KEYS = 10_000
VALUE = random.Random(0).randbytes(256)
PORTS_PER_CLUSTER = 300
PEERS = {
    "kvrocks": ("kvrocks", "--rocksdb.write_options.sync", "yes"),
    "valkey": (
        *("valkey-server", "--appendonly", "yes", "--appendfsync", "always"),
        *("--save", "", "--auto-aof-rewrite-percentage", "0"),
    ),
}
"""The command of each peer: one node, with an fsync for every write."""

Program = Sequence[str]
"""The words of the command that runs a build of comity."""


def process_cpu_us(pid: int) -> float:
    """Return a process's CPU clock, which unlike /proc/PID/stat is not rounded to 10 ms."""
    # This is the clock ID that clock_getcpuclockid(3) returns on Linux.
    return time.clock_gettime_ns(~pid << 3 | 2) / 1000


class Server(ExitStack):
    """Server processes in a temporary directory. `ports[0]` receives the load."""

    def __init__(self, name: str, ports: list[int]) -> None:
        super().__init__()
        self.name = name
        self.ports = ports
        self.pids: list[int] = []
        """The processes whose CPU time counts."""
        self.home = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="comity-bench-")))
        self.tls: ssl.SSLContext | None = None
        self.admin_login: Sequence[Command] = ()
        self.greeting: Sequence[Command] = ()
        """The commands that a client sends first."""
        self.prefix = "key:"

    def spawn(self, *words: object, **environment: str) -> int:
        """Start a process that ends with this server, and return its ID."""
        environment = {**os.environ, "HOME": str(self.home), **environment}
        with open(self.home / "log", "ab") as log:
            process = subprocess.Popen(
                [*map(str, words)], stdout=log, stderr=log, cwd=self.home, env=environment
            )
        self.callback(process.wait)
        self.callback(process.terminate)
        return process.pid

    def connect(self, node: int = 0) -> Connection:
        """Connect as a client of the load."""
        connection = Connection(self.ports[node % len(self.ports)], self.tls)
        connection.pipeline(self.greeting)
        return connection

    def admin(self, *command: Any, node: int = 0) -> Any:
        """Send one command as the administrator, and return its reply."""
        with closing(Connection(self.ports[node], self.tls)) as connection:
            return connection.pipeline([*self.admin_login, command])[-1]

    def info(self, field: str, node: int = 0) -> int:
        """Return a number from INFO."""
        return int(re.findall(rf"^{field}:(\d+)", self.admin("INFO", node=node).decode(), re.MULTILINE)[0])

    def cpu_us(self) -> list[float]:
        """Return each process's CPU time."""
        return [*map(process_cpu_us, self.pids)]

    def keyspace(self, name: str = "default", node: int = 0) -> Any:
        """Return the parsed reply to KEYSPACE INFO."""
        return json.loads(self.admin("KEYSPACE", "INFO", name, node=node))

    def term(self) -> int:
        """Return the highest Raft term of the default keyspace, or 0 for a single server."""
        if len(self.ports) == 1:
            return 0
        return max(self.keyspace(node=node)["here"]["term"] for node in range(len(self.ports)))

    def aim_at_leader(self, keyspace: str = "default") -> None:
        """Rotate `ports` so that the leader of a keyspace comes first."""
        if self.name == "comity":
            leader = wait_for(lambda: self.keyspace(keyspace)["here"]["leader"], "a leader")
            ports = sorted(self.ports)
            self.ports = ports[leader - 1 :] + ports[: leader - 1]

    def change(self, *command: Any, seconds: float = 120) -> None:
        """Send an administrative command, and wait until the cluster is settled."""

        def is_settled() -> bool:
            time.sleep(0.2)  # Frequent queries would add to the cost of the change.
            statuses = {}
            for at in range(len(self.ports)):
                status = json.loads(self.admin("COMITY.STATUS", node=at))
                statuses[status["node"]] = with_changes(status, partial(self.admin, node=at))
            if cancelled := cancellations(statuses):
                raise SystemExit("; ".join(cancelled.values()))
            return not unsettled_reasons(statuses)

        wait_for(lambda: self.admin(*command), "the change")
        wait_for(is_settled, "the cluster to settle", seconds)

    def wait_for_even_leaders(self, keyspace: str = "default") -> None:
        """Wait until each shard is led by its first replica, which spreads the leaders over the nodes."""

        def are_even() -> bool:
            return all(
                shard.get("leader") == node
                for node, port in enumerate(sorted(self.ports), 1)
                for shard in self.keyspace(keyspace, self.ports.index(port))["shards"]
                if shard["nodes"][0] == node
            )

        wait_for(are_even, "evenly spread leaders")

    def key(self) -> str:
        """Return a random one of the keys that `fill` writes."""
        return f"{self.prefix}{random.randrange(KEYS)}"

    def fill(self) -> None:
        """Write the keys that the workloads read."""
        with closing(self.connect()) as connection:
            for start in range(0, KEYS, 500):
                connection("MSET", *flat((f"{self.prefix}{n}", VALUE) for n in range(start, start + 500)))


def settle(server: Server, seconds: float = 3) -> None:
    """Wait until the work that earlier commands have left is done, but no longer than `seconds`."""
    for _ in range(int(seconds / 0.05)):
        before = sum(server.cpu_us())
        time.sleep(0.05)
        if sum(server.cpu_us()) - before < 3000:
            return


@contextmanager
def comity(
    program: Program, port: int, nodes: int = 3, *options: object, secure: bool = False
) -> Iterator[Server]:
    """Run `comity up` with its default settings, or with further `options`."""
    with Server("comity", [*range(port, port + nodes)]) as server:
        server.spawn(
            *(*program, "up", "--base-port", port, "--nodes", nodes, "--data", "data", "--no-probe"),
            *("--stop-with-parent", os.getpid(), *["--secure"] * secure, *options),
        )
        wait_for(lambda: "ready redis=" in (server.home / "log").read_text(), "comity up")
        if secure:
            secrets = server.home / "data" / "secrets"
            server.tls = ssl.create_default_context(cafile=secrets / "ca.crt")
            server.admin_login = [("AUTH", "admin", (secrets / "admin.password").read_text().strip())]
        server.pids = [server.info("process_id", node) for node in range(nodes)]
        server.aim_at_leader()
        yield server


def _add_user(server: Server) -> None:
    rules = ("on", ">secret", "~key:*", "+@all", "-@admin", "-@dangerous")
    wait_for(lambda: server.admin("ACL", "SETUSER", "app", *rules), "the user")
    server.greeting = [("AUTH", "app", "secret")]


@contextmanager
def production(program: Program, port: int) -> Iterator[Server]:
    """Run comity with TLS, encryption at rest, a restricted user, and a backup, whose CPU time counts."""
    with comity(program, port, secure=True) as server:
        _add_user(server)
        backup = server.spawn(
            *(*program, "backup", "run", f"file://{server.home}/backup"),
            *("--encryption-key", "env:BACKUP_KEY", "--verify-every", "never", "--spool", "spool"),
            BACKUP_KEY=os.urandom(32).hex(),
            COMITY_CA="data/secrets/ca.crt",
            COMITY_URL=f"rediss://admin:{server.admin_login[0][2]}@127.0.0.1:{server.ports[0]}",
        )
        server.pids.append(backup)
        wait_for(lambda: sum(path.is_file() for path in server.home.glob("backup/**/*")) >= 3, "the backup")
        yield server


@contextmanager
def sharded(program: Program, port: int, shards: int = 16) -> Iterator[Server]:
    """Run comity with a keyspace of several shards, which an ordinary client uses through one node."""
    with comity(program, port) as server:
        server.change("KEYSPACE", "CREATE", "key", "SHARDS", shards)
        server.wait_for_even_leaders("key")
        yield server


@contextmanager
def peer(
    name: str,
    port: int,
    like: Server | None = None,
    *,
    settings: Sequence[object] = (),
    program: Path | None = None,
    **environment: str,
) -> Iterator[Server]:
    """Run one of `PEERS`, or another `program` with its options. If the cluster `like` has TLS, Valkey gets
    its certificate and a user.
    """
    with Server(name, [port]) as server:
        options: tuple[object, ...] = ("--port", port)
        if name == "valkey" and like and like.tls:
            server.tls, certificate = like.tls, min(like.home.glob("data/**/node.crt"))
            options = (
                *("--port", 0, "--tls-port", port, "--tls-auth-clients", "no"),
                *("--tls-cert-file", certificate, "--tls-key-file", certificate.with_suffix(".key")),
            )
        options = ("--bind", "127.0.0.1", "--dir", server.home, *options, *settings)
        usual_program, *durability = PEERS[name]
        server.pids = [server.spawn(program or usual_program, *durability, *options, **environment)]
        wait_for(lambda: server.admin("PING"), name)
        if server.tls:
            _add_user(server)
        yield server


def start_peers(stack: ExitStack, base_port: int, like: Server | None = None) -> list[Server]:
    """Start the peers that are on PATH, on ports that a cluster at `base_port` leaves free."""
    return [
        stack.enter_context(peer(name, base_port + 50 + number, like))
        for number, (name, command) in enumerate(PEERS.items())
        if shutil.which(command[0])
    ]
