"""Starts an application's workers and clients on a server, and measures its rounds."""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from benchmarks.cliffs.connection import Connection, wait_for
from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.servers import Server, settle
from benchmarks.haproxy import haproxy
from benchmarks.load import LoadFailed, bullmq_command
from benchmarks.programs import ROOT, python_frameworks

NODES = 3
ADMIN_PORT_OFFSET, BALANCER_PORT_OFFSET = 200, 60
COMMAND_RULES = "+@all", "-@admin", "-@dangerous"


class Application(NamedTuple):
    """One row of the benchmark."""

    name: str
    operations: int
    """The jobs or requests of one round."""
    rules: tuple[str, ...]
    """The keys, channels and further commands that its user needs."""
    start: Callable[[Processes], None]


class Clients(NamedTuple):
    """How many clients an application has, and where they connect."""

    suffix: str
    """The end of the row's title."""
    factor: int = 1
    """Multiplies the clients, and the operations of a round."""
    use_balancer: bool = False


class Processes(ExitStack):
    """The processes of one application on one server.

    A client reads a number of operations, runs and checks them, and prints a line. On a fault it exits.
    """

    def __init__(self, application: Application, kind: Clients, server: Server, authority: Path) -> None:
        super().__init__()
        self.application, self.kind, self.server, self.authority = application, kind, server, authority
        self.log = server.home / f"{application.name}.log"
        self.clients: list[subprocess.Popen[str]] = []
        self.workers: list[subprocess.Popen[str]] = []
        ports = (server.ports * NODES)[:NODES]
        self.urls = [f"rediss://{application.name}:secret@127.0.0.1:{port}/0" for port in ports]

    def start(self) -> None:
        """Create the application's user, and start its processes."""
        for rules in (("on", ">secret", *COMMAND_RULES), self.application.rules):
            self.server.admin("ACL", "SETUSER", self.application.name, *rules)
        if self.kind.use_balancer and len(self.server.ports) == NODES:
            self.urls = [
                f"redis://{self.application.name}:secret@127.0.0.1:{self._start_balancer()}/0"
            ] * NODES
        self.application.start(self)

    def _start_balancer(self) -> int:
        """Follow the deployment guide's recipe. Return HAProxy's port once it has found the leader."""
        server, port = self.server, min(self.server.ports) + BALANCER_PORT_OFFSET
        server.admin("CONFIG", "SET", "comity-outage", "wait")
        nodes = [(f"127.0.0.1:{each}", f"127.0.0.1:{each + ADMIN_PORT_OFFSET}") for each in server.ports]
        balancer = haproxy(server.home, port, nodes, str(self.authority))
        balancer.start()
        self.callback(balancer.kill)

        def reaches_leader() -> bool:
            balancer.expect_running()
            server.aim_at_leader()
            with closing(Connection(port, None)) as connection:
                info = connection.pipeline([*server.admin_login, ("INFO",)])[-1]
            return b"process_id:%d\r" % server.info("process_id") in info

        wait_for(reaches_leader, "HAProxy to find the leader", 30)
        return port

    def spawn(self, *words: str, is_client: bool = True, **environment: str) -> None:
        """Start a process that trusts the server's certificate."""
        trust = dict.fromkeys(("SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"), str(self.authority))
        with self.log.open("a") as log:
            process = subprocess.Popen(
                words,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE if is_client else log,
                stderr=log,
                cwd=self.server.home,
                env={**os.environ, **trust, "CLIENT_FACTOR": str(self.kind.factor), **environment},
                text=True,
            )
        (self.clients if is_client else self.workers).append(self.enter_context(process))
        self.callback(process.terminate)

    def spawn_python(self, url: str, *words: str, is_client: bool = True) -> None:
        """Start a Python module that can import the frameworks."""
        path = f"{python_frameworks()}:{ROOT}"
        self.spawn(sys.executable, "-m", *words, is_client=is_client, PYTHONPATH=path, REDIS_URL=url)

    def terminate(self) -> None:
        """Ask all processes to end, without waiting for them."""
        for process in (*self.clients, *self.workers):
            process.terminate()

    def run(self, operations: int) -> int:
        """Divide about this many operations among the clients, wait for them, and return their number."""
        share = max(1, operations // len(self.clients))
        try:
            for client in self.clients:
                print(share, file=client.stdin, flush=True)
            is_done = all(client.stdout and client.stdout.readline() for client in self.clients)
        except BrokenPipeError:
            is_done = False
        if not is_done or any(worker.poll() is not None for worker in self.workers):
            raise LoadFailed(f"{self.application.name} on {self.server.name}: {self.log.read_text()[-3000:]}")
        return share * len(self.clients)

    def measure(self, operations: int, min_seconds: float) -> Sample:
        """Run one round. The CPU time includes the work that it leaves behind."""
        before, start = self.server.cpu_us(), time.monotonic()
        done = self.run(operations)
        while time.monotonic() - start < min_seconds:
            done += self.run(operations)
        elapsed = time.monotonic() - start
        settle(self.server, 0.5)
        used = [after - earlier for after, earlier in zip(self.server.cpu_us(), before, strict=True)]
        return Sample(sum(used) / done, max(used) / done, done / elapsed)


def _start_celery(processes: Processes) -> None:
    module = "benchmarks.applications.celery_jobs"
    for number, url in enumerate(processes.urls):
        name = f"worker{number}@localhost"
        worker = ("celery", "--app", module, "worker", "--concurrency", "2", "--hostname", name)
        processes.spawn_python(url, *worker, is_client=False)
        processes.spawn_python(url, module, name)


def _start_bullmq(processes: Processes) -> None:
    processes.spawn(*bullmq_command("jobs", processes.urls, processes.urls))


def _start_django(processes: Processes) -> None:
    for url in processes.urls:
        processes.spawn_python(url, "benchmarks.applications.django_site")


APPLICATIONS = (
    Application("Celery", 48, ("~celery*", "~_kombu.*", "~unacked*", "~*.pidbox*", "&*"), _start_celery),
    Application("BullMQ", 128, ("~bull:*", "+info"), _start_bullmq),
    Application("Django", 180, ("~:1:*",), _start_django),
)
