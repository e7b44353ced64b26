"""The steps of the sizing benchmark, on real processes."""

import os
import secrets
import shutil
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import redis

from benchmarks.sizing.data import BATCH_BYTES, PIPELINED_BATCHES, DataSet, WrongData, connect
from benchmarks.sizing.meter import POLL_S, Meter, size_of
from benchmarks.sizing.plan import STEP_TITLES, Plan
from benchmarks.sizing.reboots import PAUSE_S, Reboots, has_recovery_point
from benchmarks.sizing.report import MIB, NODE_BUDGET_BYTES, TOOL_BUDGET_BYTES, Measurement
from comity.backup.errors import BackupError
from comity.chaos.cluster import Cluster, Node, serve_command
from comity.chaos.network import Endpoint, Loopback
from comity.ops.admin_http import post_json
from comity.ops.backup_common import archive_at
from comity.ops.processes import ProcessFailed, ServerProcess
from comity.ops.settled import cancellations, unsettled_reasons

KEYSPACE, SHARDS = "default", 4
MIN_TIMEOUT_S, MIN_KEYS_PER_S, MIN_BYTES_PER_S = 120.0, 1000, MIB
"""A wait fails after this long, plus the time that all data takes at these rates."""
STEPS_WITH_BACKGROUND_WORK = ("load", "restart", "split", "replace")
"""After these steps, compactions finish before the next step starts. A restart follows the import at once,
because it then has the most to recover.
"""
WITH_BUDGET = ("env", f"COMITY_MEMORY_BYTES={NODE_BUDGET_BYTES}")
COMITY = (sys.executable, "-m", "comity")


class FixedPorts(Loopback):
    """Consecutive ports of 127.0.0.1, three for each node."""

    def __init__(self, first: int) -> None:
        super().__init__(())
        self._first = first

    def endpoint(self, node: int) -> Endpoint:
        port = self._first + 3 * (node - 1)
        return Endpoint(node, "127.0.0.1", port, port + 1, port + 2)


def measure(keys: int, directory: Path, plan: Plan) -> Iterator[Measurement]:
    """Run the steps with `keys` keys in the empty `directory`, and yield each result, until one fails."""
    with ExitStack() as stack:
        network = FixedPorts(plan.base_port) if plan.base_port else Loopback(range(1, 5))
        run = Run(stack, stack.enter_context(Cluster(3, network=network, directory=directory)), keys, plan)
        step = plan.steps[0]
        try:
            run.start()
            for step in plan.steps:
                yield run.measure(step)
        except (RuntimeError, OSError, BackupError, redis.RedisError) as error:
            yield Measurement(keys, STEP_TITLES[step], error=str(error) or type(error).__name__)


class Run:
    """A cluster that goes through the steps. Each step returns the directories whose size it reports."""

    def __init__(self, stack: ExitStack, cluster: Cluster, keys: int, plan: Plan) -> None:
        self._stack, self._cluster, self._keys, self._plan = stack, cluster, keys, plan
        self._data = DataSet(keys, plan.value_bytes, plan.mixed)
        seconds_per_key = 1 / MIN_KEYS_PER_S + plan.value_bytes / MIN_BYTES_PER_S
        self._timeout_s = MIN_TIMEOUT_S + plan.away_s + keys * seconds_per_key
        self._target, self._file = cluster.directory / "backup", cluster.directory / "dump.rdb"
        self._key_file = cluster.directory / "key"
        self._key = f"file:{self._key_file}" if plan.encrypt else ""
        self._with_key = [f"--encryption-key={self._key}"] if plan.encrypt else []
        self._reader = cluster.node(1)
        """The node through which the data is verified."""
        self._budgets: dict[ServerProcess, int] = {}
        """All processes, each with its memory budget."""
        self._meter = Meter(self._budgets, cluster.directory, self._timeout_s)
        self._backup: ServerProcess | None = None
        self._catch_up_s: dict[str, float] = {}

    def start(self) -> None:
        """Write the files that the steps need, and start three empty nodes."""
        if "import" in self._plan.steps:
            self._data.write_rdb(self._file)
        self._key_file.touch(0o600)
        self._key_file.write_text(secrets.token_hex(32))
        cluster = self._cluster
        cluster.nodes = [self._make_node(old.endpoint, cluster.endpoints, old.data) for old in cluster.nodes]
        cluster.start(MIN_TIMEOUT_S)
        if not self._plan.default_settings:  # A scrub would count as work of a step.
            self._call("CONFIG", "SET", "comity-scrub-period", 0)

    def measure(self, step: str) -> Measurement:
        """Time a step, wait for its background work, and verify the data. Peak memory spans all three."""
        actions: dict[str, Callable[[], list[Path]]] = {
            "import": self.import_file,
            "load": self.load,
            "restart": self.restart,
            "copy": self.copy_files,
            "split": self.split,
            "replace": self.replace_node,
            "scrub": self.scrub,
            "backup": self.back_up,
            "reboot": self.reboot,
            "restore": self.restore,
            "verify": self.verify_backup,
            "flush": self.flush,
        }
        if step == "restore":
            while self._cluster.nodes:
                self._destroy_last_node()
        self._meter, self._catch_up_s = Meter(self._budgets, self._cluster.directory, self._timeout_s), {}
        directories = actions[step]()
        result = self._meter.result(self._keys, STEP_TITLES[step])
        result = replace(result, disk_bytes=max(map(size_of, directories)), catch_up_seconds=self._catch_up_s)
        background_s = self._meter.wait_until_idle() if step in STEPS_WITH_BACKGROUND_WORK else 0.0
        self._check(step)
        memory = self._meter.result(self._keys, step).memory
        return replace(result, memory=memory, background_seconds=background_s)

    def _check(self, step: str) -> None:
        # Every step works on the result of the one before, so the restore's check finds what a sample missed.
        is_complete = self._plan.check_all or step == "restore"
        numbers = range(self._data.keys) if is_complete else self._data.sample(step)
        self._data.verify(self._reader.endpoint, numbers)
        for process in self._budgets:
            if b"Traceback" in process.log.read_bytes():
                raise ProcessFailed(f"{process.log} has a traceback")

    # -- the steps

    def import_file(self) -> list[Path]:
        """Import all keys into one shard."""
        self._run("import", TOOL_BUDGET_BYTES, str(self._file), self._url())
        self._file.unlink()
        return self._data_directories()

    def load(self) -> list[Path]:
        """Write all keys into one shard, in pipelines to its leader."""
        with connect(self._cluster.wait_leader().endpoint) as connection:
            for numbers in self._data.batches(range(self._keys), PIPELINED_BATCHES * BATCH_BYTES):
                self._data.write(connection, numbers)
                self._meter.sample()
        return self._data_directories()

    def copy_files(self) -> list[Path]:
        """Copy one node's tables with a checksum. No backup or restore can cost less."""
        (copies := self._cluster.directory / "copy").mkdir()
        for path in self._reader.data.rglob("*.sst"):
            with (
                suppress(FileNotFoundError),
                path.open("rb") as old,
                (copies / path.name).open("wb", 0) as new,
            ):
                while block := old.read(MIB):
                    zlib.crc32(block)
                    new.write(block)
                os.fsync(new.fileno())
        return [copies]

    def restart(self) -> list[Path]:
        """Kill all nodes, start them, and wait until they are settled and serve a read."""
        for node in self._cluster.nodes:
            node.kill()
        self._cluster.start(self._timeout_s)
        self._reader = self._cluster.nodes[-1]
        self._meter.wait("a read", lambda: self._call("DBSIZE") is not None)
        return self._data_directories()

    def split(self) -> list[Path]:
        """Split the shard. Until the end, the nodes hold both the old shard and the new ones."""
        self._meter.wait("the change", lambda: self._call("KEYSPACE", "ALTER", KEYSPACE, "SHARDS", SHARDS))
        self._meter.wait("the split", self._is_settled)
        return self._data_directories()

    def replace_node(self) -> list[Path]:
        """Destroy the third node, add a new one, and wait until it has a replica of all keys."""
        cluster, endpoint = self._cluster, self._cluster.network.endpoint(4)
        added = self._make_node(endpoint, cluster.endpoints, cluster.directory / "node-4", "--joining")
        self._change_member("remove", self._destroy_last_node())
        cluster.nodes.append(added)
        added.start()
        self._change_member("add", 4, peer=endpoint.peer_address, redis=endpoint.redis_address)
        self._change_member("promote", 4)
        self._reader = added
        self._meter.wait(
            "the new replicas", lambda: self._is_settled() and self._local_keys() == self._data.keys
        )
        return self._data_directories()

    def scrub(self) -> list[Path]:
        """Compare all keys of all replicas."""
        self._run("scrub", TOOL_BUDGET_BYTES, self._url())
        for number, status in self._cluster.settle(self._timeout_s).items():
            if status and status["integrity"]["repairs"]:
                raise WrongData(f"the scrub had to repair node {number}")
        return self._data_directories()

    def back_up(self) -> list[Path]:
        """Start a backup, and wait for its first complete recovery point."""
        options = [self._url(), f"--spool={self._cluster.directory / 'spool'}", *self._with_key]
        if not self._plan.default_settings:
            options.append("--rate=100gb")
        self._backup = self._start("backup", TOOL_BUDGET_BYTES, "run", self._target.as_uri(), *options)
        self._meter.wait(
            "a recovery point", partial(has_recovery_point, self._backup, self._reader, 0), PAUSE_S
        )
        if "reboot" not in self._plan.steps:
            self._backup.kill()
        return [self._target]

    def reboot(self) -> list[Path]:
        """Take each node and the backup away in turn, under light load."""
        assert self._backup is not None
        archive = archive_at(self._target.as_uri(), self._key)
        reboots = Reboots(self._cluster, self._data, self._meter, self._backup, archive)
        self._catch_up_s = reboots.run(self._plan.away_s)
        self._backup.kill()
        return self._data_directories()

    def restore(self) -> list[Path]:
        """Restore the backup as a new cluster of one node, and wait until it serves a read."""
        restored, endpoint = self._cluster.directory / "restored", self._cluster.endpoints[0]
        keys = [*self._with_key, f"--data-key={self._key}"] if self._key else []
        self._run("restore", NODE_BUDGET_BYTES, self._target.as_uri(), f"--data={restored}", *keys)
        self._reader = self._make_node(endpoint, [endpoint], restored / "node-1")
        self._cluster.nodes.append(self._reader)
        self._reader.start()
        self._meter.wait(
            "the restored node", lambda: self._reader.healthy() and self._call("DBSIZE") is not None
        )
        return [restored]

    def verify_backup(self) -> list[Path]:
        """Test the backup's latest recovery point."""
        self._run("backup verify", NODE_BUDGET_BYTES, self._target.as_uri(), "--needed", *self._with_key)
        return [self._target]

    def flush(self) -> list[Path]:
        """Delete all keys, and wait until most of their disk space is free."""
        states = [directory / "state" for directory in self._data_directories()]
        goal_bytes = max(map(size_of, states)) // 4 + 64 * MIB
        self._call("FLUSHDB")
        self._data.keys = 0
        self._meter.wait("the disk space", lambda: max(map(size_of, states)) < goal_bytes, PAUSE_S)
        return self._data_directories()

    # -- processes

    def _make_node(self, endpoint: Endpoint, members: list[Endpoint], directory: Path, *options: str) -> Node:
        serve = serve_command(endpoint, members, directory, "rocksdb")
        command = [*WITH_BUDGET, *serve, *self._with_key, *options]
        node = Node(endpoint, command, directory.with_suffix(".log"), directory, self._cluster.login)
        self._register(node, NODE_BUDGET_BYTES)
        return node

    def _destroy_last_node(self) -> int:
        (lost := self._cluster.nodes.pop()).kill()
        shutil.rmtree(lost.data)
        return lost.number

    def _register(self, process: ServerProcess, budget_bytes: int) -> None:
        process.package = self._plan.source
        self._stack.callback(process.kill)
        self._budgets[process] = budget_bytes

    def _start(self, name: str, budget_bytes: int, *words: str) -> ServerProcess:
        command, home = [*COMITY, *name.split(), *words], self._cluster.directory
        process = ServerProcess(name, command, home / f"{name}.log", environment={"TMPDIR": str(home)})
        self._register(process, budget_bytes)
        process.start()
        return process

    def _run(self, name: str, budget_bytes: int, *words: str) -> None:
        process = self._start(name, budget_bytes, *words)
        self._meter.wait(f"the {name}", lambda: not process.running)
        if process.exit_code:
            raise ProcessFailed(f"the {name} exited with code {process.exit_code}: {process.tail(3)}")

    def _url(self) -> str:
        return "--url=" + ",".join(node.endpoint.redis_address for node in self._cluster.nodes)

    def _data_directories(self) -> list[Path]:
        return [node.data for node in self._cluster.nodes]

    # -- requests

    def _call(self, *command: Any) -> Any:
        with self._reader.client(30.0) as client:
            return client.execute_command(*command)  # type: ignore[no-untyped-call]

    def _change_member(self, action: str, node: int, **addresses: str) -> None:
        body = {"action": action, "node": node, "keyspace": "default", **addresses}

        def accepted() -> bool:
            leader = self._cluster.leader()
            return leader is not None and post_json(leader.endpoint.admin_address, "/members", body)[0] == 200

        self._meter.wait(f"`member {action}`", accepted)

    def _is_settled(self) -> bool:
        """Return whether the cluster is settled. Unlike `Cluster.settle`, this lets the meter sample."""
        time.sleep(3 * POLL_S)  # Frequent queries would slow the nodes down.
        statuses = {node.number: node.report() for node in self._cluster.nodes}
        if cancellation := cancellations(statuses).get(KEYSPACE):
            raise ProcessFailed(cancellation)
        return not unsettled_reasons(statuses)

    def _local_keys(self) -> int:
        """Return the number of keys in the replicas of the node that verifies."""
        with self._reader.client(30.0) as client:
            info: Any = client.info("keyspace")
        return int(info.get("db0", {}).get("keys", 0))
