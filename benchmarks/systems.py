"""The systems under comparison. Each one starts real processes, runs workloads and cleans up."""

from __future__ import annotations

import abc
import hashlib
import importlib.metadata
import json
import selectors
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import ClassVar, Self

import redis

from benchmarks.load import (
    CACHE,
    Load,
    LoadFailed,
    NotInstalled,
    etcdload,
    etcdload_program,
    redis_benchmark,
    redis_benchmark_command,
)
from benchmarks.machine import first_line_of
from comity.chaos.cluster import Cluster, connect
from comity.chaos.network import Loopback, Network, free_ports
from comity.chaos.targets import etcd
from comity.ops.processes import ServerProcess, wait_until

PYSYNCOBJ = "pysyncobj==0.3.17"
NODES = 3


class System(abc.ABC):
    """A system under test, which runs workloads selected by row name."""

    name = ""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=f"comity-bench-{self.name.split()[0]}-"))
        self.processes: list[ServerProcess] = []

    @abc.abstractmethod
    def version(self) -> str:
        """Return the system's name and version."""

    @abc.abstractmethod
    def start(self) -> None:
        """Start all processes and wait until they are ready. Raise `NotInstalled` if a program is missing."""

    @abc.abstractmethod
    def run(self, row: str, operations: int) -> Load | None:
        """Run one row's workload, or return None if the system does not support it."""

    def pids(self) -> list[int]:
        """Return the process IDs of all servers."""
        return [process.pid for process in self.processes if process.pid is not None]

    def close(self) -> None:
        """Kill every process and remove the data."""
        for process in self.processes:
            process.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


REDIS_ROWS = {
    "set64": ("set", 64, 1),
    "get64": ("get", 64, 1),
    "set64p16": ("set", 64, 16),
    "set1": ("set", 1, 1),
    "get1": ("get", 1, 1),
    "incr64": ("incr", 64, 1),
    "mset64": ("mset", 64, 1),
    "lpush64": ("lpush", 64, 1),
    "rpop64": ("rpop", 64, 1),
    "sadd64": ("sadd", 64, 1),
    "hset64": ("hset", 64, 1),
    "zadd64": ("zadd", 64, 1),
}
"""The redis-benchmark test, client count and pipeline depth of each row."""


LIMITER = (
    "local n = redis.call('INCR', KEYS[1]) "
    "if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return n"
)
"""A Lua script for a fixed-window rate limiter."""
LIMITER_SHA = hashlib.sha1(LIMITER.encode(), usedforsecurity=False).hexdigest()

OWN_ROWS = {
    "xadd64": ["XADD", "mystream", "*", "field", "value"],
    "limiter64": ["EVALSHA", LIMITER_SHA, "1", "limit", "60000"],
    "limiters64": ["EVALSHA", LIMITER_SHA, "1", "limit:__rand_int__", "60000"],
}
"""Commands that redis-benchmark has no test for."""


def _redis_load(
    address: tuple[str, int], row: str, operations: int, login: Sequence[str] = ()
) -> Load | None:
    if row in OWN_ROWS:
        if LIMITER_SHA in OWN_ROWS[row]:
            with redis.Redis(*address) as client:
                client.script_load(LIMITER)
        return redis_benchmark_command(address, OWN_ROWS[row], operations)
    if row not in REDIS_ROWS:
        return None
    test, clients, pipeline = REDIS_ROWS[row]
    return redis_benchmark(address, test, operations, clients, pipeline, login)


class Comity(System):
    """Three nodes as a user runs them: RocksDB engine, fsync on. The load goes to the leader."""

    name = "comity"

    def __init__(
        self,
        nodes: int = NODES,
        keyspaces: Sequence[str] = (),
        network: Network | None = None,
        *,
        secure: bool = False,
        options: Sequence[str] = (),
    ) -> None:
        super().__init__()
        self.cluster = Cluster(
            nodes,
            engine="rocksdb",
            directory=self.directory,
            keyspaces=keyspaces,
            network=network,
            secure=secure,
            options=options,
        )
        self.login: list[str] = []
        """The authentication options for redis-benchmark."""
        self.processes = list(self.cluster.nodes)

    def version(self) -> str:
        return f"comity {importlib.metadata.version('comity')}"

    def start(self) -> None:
        self.cluster.start()

    def run(self, row: str, operations: int) -> Load | None:
        """Run a row's workload on the leader, or on a follower if the row's name ends in -follower."""
        leader = self.cluster.wait_leader()
        row, _, where = row.partition("-")
        target = leader
        if where == "follower":
            target = next(node for node in self.cluster.nodes if node is not leader)
        endpoint = target.endpoint
        return _redis_load((endpoint.host, endpoint.redis_port), row, operations, self.login)


class Sources(Loopback):
    """A loopback network whose nodes run comity from another source tree."""

    def __init__(self, nodes: Sequence[int], folder: Path) -> None:
        super().__init__(nodes)
        self.folder = folder

    def command_prefix(self, node: int) -> list[str]:
        """Return a prefix that puts the other source tree and its dependencies on PYTHONPATH."""
        return ["env", f"PYTHONPATH={self.folder / 'src'}:{self.folder / 'packages'}"]


class Before(Comity):
    """A cluster that runs another commit of this repository, with that commit's locked dependencies."""

    name = "before"

    def __init__(self, commit: str) -> None:
        self.commit = commit
        self.sources = Path(tempfile.mkdtemp(prefix="comity-before-"))
        super().__init__(network=Sources(range(1, NODES + 1), self.sources))

    def version(self) -> str:
        return f"comity {first_line_of('git', 'log', '-1', '--format=%h', self.commit)}"

    def start(self) -> None:
        """Extract the commit's sources, install its dependencies, and start the nodes."""
        archive = ["git", "archive", self.commit, "src", "requirements.lock"]
        files = subprocess.run(archive, capture_output=True, check=True).stdout
        subprocess.run(["tar", "-x", "-C", str(self.sources)], input=files, check=True)
        install = [
            sys.executable,
            *["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps"],
        ]
        needed = ["--target", str(self.sources / "packages"), "-r", str(self.sources / "requirements.lock")]
        subprocess.run([*install, *needed], check=True)
        super().start()

    def close(self) -> None:
        """Stop the nodes and remove the extracted sources."""
        super().close()
        shutil.rmtree(self.sources, ignore_errors=True)


class Redis(System):
    """One unreplicated Redis server that fsyncs every write, as a baseline rather than a competitor."""

    name = "redis"

    def version(self) -> str:
        found = first_line_of("redis-server", "--version").split()
        return f"Redis {found[2].removeprefix('v=')}" if len(found) > 2 else "Redis"

    def start(self) -> None:
        """Start Redis with `appendfsync always` and without snapshots."""
        if shutil.which("redis-server") is None:
            raise NotInstalled("redis-server (Debian: redis-server)")
        self.port = free_ports(1)[0]
        command = [
            "redis-server",
            "--port",
            str(self.port),
            "--bind",
            "127.0.0.1",
            "--dir",
            str(self.directory),
        ]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        self.processes = [ServerProcess("redis-server", command, self.directory / "log")]
        self.processes[0].start()
        wait_until(self._answers, 15, "redis-server to answer")

    def _answers(self) -> bool:
        self.processes[0].expect_running()
        try:
            with connect("127.0.0.1", self.port, 1.0) as client:
                return bool(client.ping())
        except OSError:
            return False
        except Exception as error:
            if type(error).__module__.startswith("redis."):
                return False
            raise

    def run(self, row: str, operations: int) -> Load | None:
        return _redis_load(("127.0.0.1", self.port), row, operations)


class Etcd(System):
    """Three etcd members with fsync on and their own data directories, loaded through etcd's Go client."""

    name = "etcd"
    rows: ClassVar = {
        "set64": ("put", 64),
        "get64": ("get", 64),
        "set1": ("put", 1),
        "get1": ("get", 1),
    }

    def version(self) -> str:
        return f"etcd {first_line_of('etcd', '--version').rpartition(' ')[2]}"

    def start(self) -> None:
        """Start three members and wait until they have elected a leader."""
        if missing := etcd.Etcd.missing_dependency():
            raise NotInstalled(missing)
        etcdload_program()
        self.cluster = etcd.Etcd(NODES)
        self.directory.rmdir()
        self.directory, self.processes = self.cluster.directory, list(self.cluster.nodes)
        self.endpoints = [f"http://{node.host}:{node.port}" for node in self.cluster.nodes]
        self.cluster.start()
        self.cluster.wait_ready()

    def leader(self) -> int | None:
        """Return the leader's index in `endpoints`, or None."""
        leader = self.cluster.leader()
        return leader.number - 1 if leader else None

    def run(self, row: str, operations: int) -> Load | None:
        """Run a row's workload on the leader, or on all members if the row's name ends in -spread."""
        row, _, where = row.partition("-")
        if row not in self.rows:
            return None
        mode, clients = self.rows[row]
        endpoints = self.endpoints
        if where != "spread":
            leader = self.leader()
            if leader is None:
                raise LoadFailed("etcd has no leader")
            endpoints = [endpoints[leader]]
        return etcdload(endpoints, mode, operations, clients)


class PySyncObj(System):
    """PySyncObj's replicated dict on three processes: in memory, without fsync or a client protocol.

    The processes poll constantly, so they run only during a measurement. A call waits for the next batch,
    sent every 100 ms by default, so throughput grows with the number of calls in flight.
    """

    name = "pysyncobj"
    rows: ClassVar = {"set64": 64, "set64p16": 1024, "set1": 1}

    def version(self) -> str:
        return PYSYNCOBJ.replace("pysyncobj==", "PySyncObj ")

    def start(self) -> None:
        """Install the package if it is not cached. The processes are started for each row."""
        self.packages = CACHE / PYSYNCOBJ.replace("==", "-")
        if not (self.packages / "pysyncobj").is_dir():
            command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
            command += ["--no-deps", "--target", str(self.packages), PYSYNCOBJ]
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
            if done.returncode:
                raise NotInstalled(f"{PYSYNCOBJ} (PyPI): {done.stderr.strip()[-200:]}")

    def run(self, row: str, operations: int) -> Load | None:
        """Run a row's workload inside the leader's process, with (clients x pipeline depth) calls
        in flight.
        """
        if row not in self.rows:
            return None
        ports = free_ports(NODES)
        program = Path(__file__).parent / "pysyncobj_node.py"
        children = []
        try:
            for port in ports:
                others = [str(other) for other in ports if other != port]
                command = [sys.executable, str(program), str(self.packages), str(port), *others]
                command += ["--calls", str(operations), "--in-flight", str(self.rows[row])]
                children.append(
                    subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
                )
            return self._result(children)
        finally:
            for child in children:
                child.kill()
                child.wait()
                if child.stdout is not None:
                    child.stdout.close()

    def _result(self, children: list[subprocess.Popen[str]]) -> Load:
        deadline = time.monotonic() + 120
        outputs = [child.stdout for child in children if child.stdout is not None]
        with selectors.DefaultSelector() as selector:
            for output in outputs:
                selector.register(output, selectors.EVENT_READ)
            while (left := deadline - time.monotonic()) > 0:
                for key, _ in selector.select(left):
                    line = key.fileobj.readline()  # type: ignore[union-attr]
                    if line:
                        result = json.loads(line)
                        return Load(result["calls"], result["per_second"], result["p50_ms"], result["p99_ms"])
                    selector.unregister(key.fileobj)
        raise LoadFailed("PySyncObj: no result within 120 s")
