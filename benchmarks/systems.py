"""The systems under comparison. Each one starts real processes, runs workloads and cleans up."""

import abc
import importlib.metadata
import itertools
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

from benchmarks import programs, workloads, ycsb
from benchmarks.load import KEYS, TIMEOUT_S, Address, Load, LoadFailed, etcdload
from benchmarks.machine import first_line_of
from benchmarks.programs import NotInstalled
from comity.chaos.cluster import Cluster, Node
from comity.chaos.network import Loopback, Network
from comity.chaos.ports import free_ports
from comity.chaos.targets import etcd
from comity.ops.processes import ServerProcess, wait_until
from comity.simulator.sim_profiles import TRIALS

PYSYNCOBJ = "pysyncobj==0.3.17"
NODES = 3
RELEASE = "3084e94b"
"""The commit of the previous release."""


class System(abc.ABC):
    """A system under test, which runs workloads selected by row name."""

    name = ""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=f"comity-bench-{self.name.split()[0]}-"))
        self.processes: list[ServerProcess] = []
        self.seeds = itertools.count()
        """The seed of each run of a workload."""

    @abc.abstractmethod
    def version(self) -> str:
        """Return the system's name and version."""

    @abc.abstractmethod
    def start(self) -> None:
        """Start all processes and wait until they are ready. Raise `NotInstalled` if a program is missing."""

    def limit_caches(self) -> None:
        """Reduce the caches to `ycsb.CACHE_BYTES` in total, if they have a size. Call this before `start`."""

    def fill(self) -> None:
        """Write every key that the GET workloads read."""

    def fill_records(self) -> None:
        """Write YCSB's records."""

    def prepare(self, row: str, operations: int) -> None:
        """Do the work that must precede a run of a row, and that must not be measured."""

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


class RespSystem(System):
    """A system that speaks the Redis protocol."""

    @abc.abstractmethod
    def address(self, row: str = "") -> Address:
        """Return the address that receives a row's load."""

    def client(self, row: str = "") -> redis.Redis:
        """Return a client of that address."""
        return workloads.connect(self.address(row))

    def fill(self) -> None:
        with self.client() as client:
            workloads.fill_strings(client)

    def fill_records(self) -> None:
        with self.client() as client:
            workloads.send_all(client, (("SET", *record) for record in ycsb.records()))

    def prepare(self, row: str, operations: int) -> None:
        with self.client(row) as client:
            workloads.prepare(client, row, operations)

    def run(self, row: str, operations: int) -> Load | None:
        workload = row if row in workloads.MODE_ROWS else row.partition("-")[0]
        return workloads.run(self.address(row), workload, operations, next(self.seeds))


class Comity(RespSystem):
    """Three nodes as a user runs them: RocksDB engine, fsync on. The load goes to the leader."""

    name = "comity"

    def __init__(
        self,
        nodes: int = NODES,
        keyspaces: Sequence[str] = (),
        network: Network | None = None,
        *,
        options: Sequence[str] = (),
    ) -> None:
        super().__init__()
        self.cluster = Cluster(
            nodes,
            engine="rocksdb",
            directory=self.directory,
            keyspaces=keyspaces,
            network=network,
            options=options,
        )
        self.processes = list(self.cluster.nodes)
        self.filled_modes: set[str] = set()

    def version(self) -> str:
        return f"comity {importlib.metadata.version('comity')}"

    def start(self) -> None:
        self.cluster.start()

    def limit_caches(self) -> None:
        settings, half = self.directory / "comity.toml", ycsb.CACHE_BYTES // 2
        settings.write_text(f"cache_bytes = {half}\nblock_cache_bytes = {half}\n")
        for node in self.cluster.nodes:
            node.command += ["--config", str(settings)]

    def fill_records(self) -> None:
        """Write the records, and restart the nodes so that no record remains in a write buffer."""
        super().fill_records()
        if errors := self.cluster.stop():
            raise LoadFailed("\n".join(errors))
        self.cluster.start()

    def _node(self, row: str) -> Node:
        """Return the leader of the row's keyspace, or a follower if the row's name ends in -follower.

        A leaderless keyspace receives its load at the first node.
        """
        if mode := workloads.MODE_ROWS.get(row):
            return self.cluster.leader(mode) or self.cluster.node(1)
        leader = self.cluster.wait_leader()
        if row.endswith("-follower"):
            return next(node for node in self.cluster.nodes if node is not leader)
        return leader

    def address(self, row: str = "") -> Address:
        endpoint = self._node(row).endpoint
        return endpoint.host, endpoint.redis_port

    def client(self, row: str = "") -> redis.Redis:
        return self._node(row).client(TIMEOUT_S)

    def prepare(self, row: str, operations: int) -> None:
        """Also create and fill the keyspace of a replication mode, when a row first needs it."""
        mode = workloads.MODE_ROWS.get(row)
        if mode and mode not in self.filled_modes:
            with self.client() as client:
                client.execute_command(*TRIALS[mode].create_command(mode))
                workloads.fill_strings(client, mode, workloads.MODE_KEYS)
            self.filled_modes.add(mode)
        super().prepare(row, operations)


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
        self.commit = programs.resolve_commit(commit)
        super().__init__(network=Sources(range(1, NODES + 1), programs.commit_folder(commit)))

    def version(self) -> str:
        return f"comity {self.commit[:8]}"


class Release(Before):
    """A cluster that runs the previous release."""

    name = "release"

    def __init__(self) -> None:
        super().__init__(RELEASE)


class SinglePort(RespSystem):
    """A system whose clients all connect to one port."""

    def __init__(self) -> None:
        super().__init__()
        self.port = 0

    @abc.abstractmethod
    def commands(self) -> list[list[str]]:
        """Choose `port`, and return the command line of each process."""

    def address(self, row: str = "") -> Address:
        return "127.0.0.1", self.port

    def start(self) -> None:
        self.processes = self.processes or [
            ServerProcess(self.name, command, self.directory / f"{number}.log", self.directory)
            for number, command in enumerate(self.commands(), 1)
        ]
        for process in self.processes:
            process.start()
        wait_until(self._answers, 30, f"{self.name} to answer")

    def _answers(self) -> bool:
        for process in self.processes:
            process.expect_running()
        try:
            with self.client() as client:
                client.get("ready")
        except redis.RedisError:
            return False
        return True


class Redis(SinglePort):
    """One unreplicated Redis server that fsyncs every write, as a baseline rather than a competitor."""

    name = "redis"
    program = "redis-server"

    def version(self) -> str:
        found = first_line_of(self.processes[0].command[0], "--version").partition("v=")[2]
        return f"{self.name.title()} {found.partition(' ')[0]}"

    def commands(self) -> list[list[str]]:
        program = programs.conda_program(self.program, self.program)
        self.port = free_ports(1)[0]
        command = [program, "--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self.directory)]
        return [[*command, "--appendonly", "yes", "--appendfsync", "always", "--save", ""]]


class Valkey(Redis):
    """One unreplicated Valkey server that fsyncs every write."""

    name = "valkey"
    program = "valkey-server"


class Kvrocks(SinglePort):
    """One unreplicated Kvrocks server that fsyncs every write. Like comity, it keeps its data in RocksDB."""

    name = "kvrocks"

    def __init__(self) -> None:
        super().__init__()
        self.options = ["--rocksdb.write_options.sync", "yes"]

    def version(self) -> str:
        found = first_line_of(self.processes[0].command[0], "--version").partition("version ")[2]
        return f"Kvrocks {found.partition(' ')[0]}"

    def limit_caches(self) -> None:
        self.options += ["--rocksdb.block_cache_size", str(ycsb.CACHE_BYTES >> 20)]

    def commands(self) -> list[list[str]]:
        program = programs.conda_program("kvrocks", "kvrocks")
        self.port = free_ports(1)[0]
        command = [program, "--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self.directory)]
        return [[*command, *self.options]]

    def fill_records(self) -> None:
        """Write the records, and restart the server so that no record remains in a write buffer."""
        words = itertools.chain.from_iterable(ycsb.records())
        with self.client() as client:
            # Kvrocks would sync once for each command of a pipeline.
            while batch := list(itertools.islice(words, 2 * workloads.FILL_BATCH)):
                client.execute_command("MSET", *batch)
        self.processes[0].stop()
        self.start()

    def fill(self) -> None:
        with self.client() as client:
            client.mset(dict.fromkeys(workloads.key_names("key", KEYS), workloads.VALUE))


class Floor(SinglePort):
    """The three processes of floor.py, loaded at their leader."""

    name = "floor"

    def version(self) -> str:
        return "floor.py"

    def commands(self) -> list[list[str]]:
        ports = free_ports(NODES)
        self.port = ports[0]
        program = [sys.executable, str(Path(__file__).parent / "floor.py")]
        return [[*program, str(node), str(self.directory), *map(str, ports)] for node in range(1, NODES + 1)]


class Etcd(System):
    """Three etcd members with fsync on and their own data directories, loaded through etcd's Go client."""

    name = "etcd"
    rows: ClassVar = {
        "set64": ("put", 64),
        "get64": ("get", 64),
        "set1": ("put", 1),
        "get1": ("get", 1),
        # gRPC has no pipelines. The equivalent is the same number of requests in flight.
        "set64p16": ("put", 64 * 16),
        "get64p16": ("get", 64 * 16),
    }

    def version(self) -> str:
        return f"etcd {first_line_of('etcd', '--version').rpartition(' ')[2]}"

    def start(self) -> None:
        """Start three members and wait until they have elected a leader."""
        if missing := etcd.Etcd.missing_dependency():
            raise NotInstalled(missing)
        programs.etcdload_program()
        self.cluster = etcd.Etcd(NODES)
        self.directory.rmdir()
        self.directory, self.processes = self.cluster.directory, list(self.cluster.nodes)
        self.endpoints = [f"http://{node.host}:{node.port}" for node in self.cluster.nodes]
        self.cluster.start()
        self.cluster.wait_ready()

    def _leader(self) -> list[str]:
        """Return a list with only the leader's endpoint."""
        leader = self.cluster.leader()
        if leader is None:
            raise LoadFailed("etcd has no leader")
        return [self.endpoints[leader.number - 1]]

    def fill(self) -> None:
        etcdload(self._leader(), "fill", 0, 4)

    def fill_records(self) -> None:
        etcdload(self._leader(), "fill", 0, 4, keys=ycsb.RECORDS, value_bytes=ycsb.RECORD_BYTES)

    def run(self, row: str, operations: int) -> Load | None:
        """Run a row's workload on the leader, or on all members if the row's name ends in -spread."""
        row, _, where = row.partition("-")
        endpoints = self.endpoints if where == "spread" else self._leader()
        if row in ycsb.UPDATE_FRACTIONS:
            trace = ycsb.operations(row, operations, next(self.seeds))
            return etcdload(endpoints, "trace", operations, value_bytes=ycsb.RECORD_BYTES, trace=trace)
        if row not in self.rows:
            return None
        mode, clients = self.rows[row]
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
        self.packages = programs.python_package(PYSYNCOBJ)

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
