"""Starts an application's workers and clients at all nodes of a server, and measures its rounds."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.servers import Server, settle
from benchmarks.load import LoadFailed, bullmq_command
from benchmarks.programs import ROOT, python_frameworks

NODES = 3
COMMAND_RULES = "+@all", "-@admin", "-@dangerous"


class Application(NamedTuple):
    """One row of the benchmark."""

    name: str
    operations: int
    """The jobs or requests of one round."""
    rules: tuple[str, ...]
    """The keys, channels and further commands that its user needs."""
    start: Callable[[Processes], None]


class Processes(ExitStack):
    """The processes of one application on one server.

    A client reads a number of operations, runs and checks them, and prints a line. On a fault it exits.
    """

    def __init__(self, application: Application, server: Server, authority: Path) -> None:
        super().__init__()
        self.application, self.server, self.authority = application, server, authority
        self.log = server.home / f"{application.name}.log"
        self.clients: list[subprocess.Popen[str]] = []
        self.workers: list[subprocess.Popen[str]] = []
        ports = (server.ports * NODES)[:NODES]
        self.urls = [f"rediss://{application.name}:secret@127.0.0.1:{port}/0" for port in ports]

    def start(self) -> None:
        """Create the application's user, and start its processes."""
        for rules in (("on", ">secret", *COMMAND_RULES), self.application.rules):
            self.server.admin("ACL", "SETUSER", self.application.name, *rules)
        self.application.start(self)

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
                env={**os.environ, **trust, **environment},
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

    def measure(self, operations: int) -> Sample:
        """Run one round. The CPU time includes the work that it leaves behind."""
        before, start = self.server.cpu_us(), time.monotonic()
        done = self.run(operations)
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
