"""The systems compared: each starts its real processes, takes a load, and is stopped for certain."""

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
    """One system under load: started, loaded by row name, asked for its processes, closed."""

    name = ""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=f"comity-bench-{self.name.split()[0]}-"))
        self.processes: list[ServerProcess] = []

    @abc.abstractmethod
    def version(self) -> str:
        """What it says it is."""

    @abc.abstractmethod
    def start(self) -> None:
        """Start every process and wait until it serves; NotInstalled when it is not here."""

    @abc.abstractmethod
    def run(self, row: str, operations: int) -> Load | None:
        """Put one row's load on it; None when it has no such operation."""

    def pids(self) -> list[int]:
        """The processes of all its servers."""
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
"""row -> (redis-benchmark test, clients, pipeline)"""


LIMITER = (
    "local n = redis.call('INCR', KEYS[1]) "
    "if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return n"
)
"""How often something was done in a while."""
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
        """What redis-benchmark needs to log in."""
        self.processes = list(self.cluster.nodes)

    def version(self) -> str:
        """The package's version."""
        return f"comity {importlib.metadata.version('comity')}"

    def start(self) -> None:
        """Start all nodes."""
        self.cluster.start()

    def run(self, row: str, operations: int) -> Load | None:
        """The row's load on the leader; on a follower when the row ends in -follower."""
        leader = self.cluster.wait_leader()
        row, _, where = row.partition("-")
        target = leader
        if where == "follower":
            target = next(node for node in self.cluster.nodes if node is not leader)
        endpoint = target.endpoint
        return _redis_load((endpoint.host, endpoint.redis_port), row, operations, self.login)


class Sources(Loopback):
    """Nodes that run what another folder has of comity."""

    def __init__(self, nodes: Sequence[int], folder: Path) -> None:
        super().__init__(nodes)
        self.folder = folder

    def command_prefix(self, node: int) -> list[str]:
        """Python looks there first."""
        return ["env", f"PYTHONPATH={self.folder / 'src'}:{self.folder / 'packages'}"]


class Before(Comity):
    """The same cluster as another commit of this repository has it, with the packages it was locked to."""

    name = "before"

    def __init__(self, commit: str) -> None:
        self.commit = commit
        self.sources = Path(tempfile.mkdtemp(prefix="comity-before-"))
        super().__init__(network=Sources(range(1, NODES + 1), self.sources))

    def version(self) -> str:
        """The commit."""
        return f"comity {first_line_of('git', 'log', '-1', '--format=%h', self.commit)}"

    def start(self) -> None:
        """Take its sources out of the repository, install what they need beside them, and start them."""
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
        """Stop it, and remove its sources."""
        super().close()
        shutil.rmtree(self.sources, ignore_errors=True)


class Redis(System):
    """One unreplicated Redis that fsyncs every write: a reference, not a peer."""

    name = "redis"

    def version(self) -> str:
        """What redis-server says."""
        found = first_line_of("redis-server", "--version").split()
        return f"Redis {found[2].removeprefix('v=')}" if len(found) > 2 else "Redis"

    def start(self) -> None:
        """With appendonly yes, appendfsync always, no snapshots."""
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
        """The row's load."""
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
        """What etcd says."""
        return f"etcd {first_line_of('etcd', '--version').rpartition(' ')[2]}"

    def start(self) -> None:
        """Start three members and wait until they have elected a leader."""
        if missing := etcd.Etcd.missing():
            raise NotInstalled(missing)
        etcdload_program()
        self.cluster = etcd.Etcd(NODES)
        self.directory.rmdir()
        self.directory, self.processes = self.cluster.directory, list(self.cluster.nodes)
        self.endpoints = [f"http://{node.host}:{node.port}" for node in self.cluster.nodes]
        self.cluster.start()
        self.cluster.wait_ready()

    def leader(self) -> int | None:
        """The place of the member that leads."""
        leader = self.cluster.leader()
        return leader.number - 1 if leader else None

    def run(self, row: str, operations: int) -> Load | None:
        """Put the row's load on the leader, as for comity; on all members when the row ends in -spread."""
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
    """PySyncObj's replicated dict over three processes: in memory, no fsync, and no client between.

    Its processes poll all the time, so they run only while they are measured. A call waits for the
    next batch, sent every 100 ms (its default), so throughput grows with the calls in flight.
    """

    name = "pysyncobj"
    rows: ClassVar = {"set64": 64, "set64p16": 1024, "set1": 1}

    def version(self) -> str:
        """The pinned release."""
        return PYSYNCOBJ.replace("pysyncobj==", "PySyncObj ")

    def start(self) -> None:
        """Find or fetch the package; the processes start with each row."""
        self.packages = CACHE / PYSYNCOBJ.replace("==", "-")
        if not (self.packages / "pysyncobj").is_dir():
            command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
            command += ["--no-deps", "--target", str(self.packages), PYSYNCOBJ]
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
            if done.returncode:
                raise NotInstalled(f"{PYSYNCOBJ} (PyPI): {done.stderr.strip()[-200:]}")

    def run(self, row: str, operations: int) -> Load | None:
        """As many calls in flight as the row has clients times pipelined, made in the leader's process."""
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
                        said = json.loads(line)
                        return Load(said["calls"], said["per_second"], said["p50_ms"], said["p99_ms"])
                    selector.unregister(key.fileobj)
        raise LoadFailed("PySyncObj: no result within 120 s")
