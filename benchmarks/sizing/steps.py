"""The steps of the sizing benchmark, on real processes."""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import redis

from benchmarks.machine import cpu_seconds, peak_resident_bytes
from benchmarks.sizing import data
from benchmarks.sizing.data import KEYSPACE
from benchmarks.sizing.report import NODE_BUDGET_BYTES, STEPS, TOOL_BUDGET_BYTES, Measurement, Memory
from comity.chaos.cluster import Cluster, Node, serve_command
from comity.chaos.network import Endpoint, Loopback
from comity.node.groups.space_reclaimer import INTERVAL_NS
from comity.ops.admin_http import post_json
from comity.ops.processes import ProcessFailed, ServerProcess, wait_until
from comity.ops.settled import cancellations, unsettled_reasons
from comity.units import SECOND_NS

SHARDS = 4
POLL_S = 0.05
MIN_TIMEOUT_S, MIN_KEYS_PER_S = 120.0, 1000
"""A wait fails after this long, plus the time that all keys take at this rate."""
STEPS_WITH_BACKGROUND_WORK = STEPS[1:4]
"""After these steps, compactions finish before the next step starts. The restart follows the import at once,
because it then has the most to recover.
"""
IDLE_CORES, IDLE_S = 0.2, (INTERVAL_NS + SECOND_NS) / SECOND_NS
"""The nodes are idle if they use less CPU than this for longer than they take to notice reclaimable space."""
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


def measure(keys: int, directory: Path, base_port: int = 0) -> Iterator[Measurement]:
    """Run the steps with `keys` keys in the empty `directory`, and yield each result, until one fails."""
    with ExitStack() as stack:
        network = FixedPorts(base_port) if base_port else Loopback(range(1, 5))
        run = Run(stack, stack.enter_context(Cluster(3, network=network, directory=directory)), keys)
        actions = (run.load, run.restart, run.split, run.replace_node, run.back_up, run.restore)
        step = STEPS[0]
        try:
            run.start()
            for step, action in zip(STEPS, actions, strict=True):
                yield run.measure(step, action)
        except (RuntimeError, OSError, redis.RedisError) as error:
            yield Measurement(keys, step, error=str(error) or type(error).__name__)


class Run:
    """A cluster that goes through the steps. Each step returns the directories whose size it reports."""

    def __init__(self, stack: ExitStack, cluster: Cluster, keys: int) -> None:
        self._stack, self._cluster, self._keys = stack, cluster, keys
        self._timeout_s = MIN_TIMEOUT_S + keys / MIN_KEYS_PER_S
        self._target, self._file = cluster.directory / "backup", cluster.directory / "dump.rdb"
        self._reader = cluster.node(1)
        """The node through which the data is verified."""
        self._budgets: dict[ServerProcess, int] = {}
        """The processes of the current step, each with its memory budget."""
        self._peaks: dict[ServerProcess, int] = {}

    def start(self) -> None:
        """Write the file to import, and start three nodes with an empty keyspace."""
        data.write_rdb(self._file, self._keys)
        for node in self._cluster.nodes:
            node.command[:0] = WITH_BUDGET
        self._cluster.start()
        self._call("KEYSPACE", "CREATE", KEYSPACE, "REPLICAS", 3)
        self._call("CONFIG", "SET", "comity-scrub-period", 0)  # A scrub would count as work of a step.
        self._wait("the keyspace", self._is_settled)
        self._watch_nodes()

    def measure(self, step: str, action: Callable[[], list[Path]]) -> Measurement:
        """Time a step, wait for its background work, and verify the data. Peak memory spans all three."""
        self._peaks = {}
        for process in self._budgets:
            with suppress(OSError):  # Without the reset, the peak includes the earlier steps.
                Path(f"/proc/{process.pid}/clear_refs").write_text("5")
        cpu_before_s, began_s = self._cpu_seconds(), time.perf_counter()
        directories = action()
        seconds, cpu_s = time.perf_counter() - began_s, self._cpu_seconds() - cpu_before_s
        disk_bytes = max(map(_size_of, directories))
        background_s = self._wait_until_idle() if step in STEPS_WITH_BACKGROUND_WORK else 0.0
        # Every step works on the result of the one before, so the last check finds what a sample missed.
        numbers = range(self._keys) if step == STEPS[-1] else data.sample(self._keys, step)
        data.verify(self._reader.endpoint, self._keys, numbers)
        self._sample()
        memory = {each.name: Memory(self._peaks[each], size) for each, size in self._budgets.items()}
        self._watch_nodes()
        return Measurement(
            self._keys, step, seconds, disk_bytes, memory, cpu_seconds=cpu_s, background_seconds=background_s
        )

    def _wait_until_idle(self) -> float:
        """Wait until the nodes have finished their background work, and return how long that took."""
        began_s = busy_s = time.perf_counter()
        while time.perf_counter() < busy_s + IDLE_S:
            if busy_s > began_s + self._timeout_s:
                raise ProcessFailed("the nodes did not become idle")
            before_s = self._cpu_seconds()
            time.sleep(1.0)
            self._sample()
            if self._cpu_seconds() - before_s > IDLE_CORES:
                busy_s = time.perf_counter()
        return busy_s - began_s

    # -- the steps

    def load(self) -> list[Path]:
        """Import all keys into one shard."""
        self._run("import", TOOL_BUDGET_BYTES, str(self._file), self._url())
        self._file.unlink()
        return self._data_directories()

    def restart(self) -> list[Path]:
        """Kill all nodes, start them, and wait until they are settled and serve a read."""
        for node in self._cluster.nodes:
            node.kill()
        self._cluster.start(self._timeout_s)
        self._reader = self._cluster.node(2)
        self._wait("a read", lambda: self._call("DBSIZE"))
        return self._data_directories()

    def split(self) -> list[Path]:
        """Split the shard. Until the end, the nodes hold both the old shard and the new ones."""
        self._wait("the change", lambda: self._call("KEYSPACE", "ALTER", KEYSPACE, "SHARDS", SHARDS))
        self._wait("the split", self._is_settled)
        return self._data_directories()

    def replace_node(self) -> list[Path]:
        """Destroy the third node, add a new one, and wait until it has a replica of all keys."""
        cluster, endpoint = self._cluster, self._cluster.network.endpoint(4)
        added = self._make_node(endpoint, cluster.endpoints, cluster.directory / "node-4", "--joining")
        (lost := cluster.nodes.pop()).kill()
        shutil.rmtree(lost.data)
        self._watch_nodes()
        self._change_member("remove", lost.number)
        cluster.nodes.append(added)
        added.start()
        self._watch_nodes()
        self._change_member("add", 4, peer=endpoint.peer_address, redis=endpoint.redis_address)
        self._change_member("promote", 4)
        self._reader = added
        self._wait("the new replicas", lambda: self._is_settled() and self._local_keys() == self._keys)
        return self._data_directories()

    def back_up(self) -> list[Path]:
        """Start a backup without a rate limit, and wait for its first complete recovery point."""
        options = (self._url(), "--rate=100gb", f"--spool={self._cluster.directory / 'spool'}")
        backup = self._start("backup", TOOL_BUDGET_BYTES, "run", self._target.as_uri(), *options)

        def has_recovery_point() -> bool:
            backup.expect_running()
            return bool((json.loads(self._call("COMITY.BACKUP")) or {}).get("newest_ms"))

        self._wait("a recovery point", has_recovery_point)
        backup.kill()
        return [self._target]

    def restore(self) -> list[Path]:
        """Restore the backup as a new cluster of one node, and wait until it serves a read."""
        for process in self._budgets:
            process.kill()
        self._budgets = {}
        restored = self._cluster.directory / "restored"
        self._run("restore", NODE_BUDGET_BYTES, self._target.as_uri(), f"--data={restored}")
        endpoint = self._cluster.node(1).endpoint
        self._reader = self._make_node(endpoint, [endpoint], restored / "node-1")
        self._budgets[self._reader] = NODE_BUDGET_BYTES
        self._reader.start()
        self._wait("the restored node", lambda: self._reader.healthy() and self._call("DBSIZE") is not None)
        return [restored]

    # -- processes

    def _make_node(self, endpoint: Endpoint, members: list[Endpoint], directory: Path, *options: str) -> Node:
        command = [*WITH_BUDGET, *serve_command(endpoint, members, directory, "rocksdb"), *options]
        node = Node(endpoint, command, directory.with_suffix(".log"), directory, self._cluster.login)
        self._stack.callback(node.kill)
        return node

    def _start(self, name: str, budget_bytes: int, *words: str) -> ServerProcess:
        process = ServerProcess(name, [*COMITY, name, *words], self._cluster.directory / f"{name}.log")
        self._stack.callback(process.kill)
        self._budgets[process] = budget_bytes
        process.start()
        return process

    def _run(self, name: str, budget_bytes: int, *words: str) -> None:
        process = self._start(name, budget_bytes, *words)
        self._wait(f"the {name}", lambda: not process.running)
        if process.exit_code:
            raise ProcessFailed(f"the {name} exited with code {process.exit_code}: {process.tail(3)}")

    def _url(self) -> str:
        return "--url=" + ",".join(node.endpoint.redis_address for node in self._cluster.nodes)

    def _watch_nodes(self) -> None:
        self._budgets = dict.fromkeys(self._cluster.nodes, NODE_BUDGET_BYTES)

    def _cpu_seconds(self) -> float:
        """Return the CPU time so far of this process and of all that it has started, running or not."""
        running = [pid for process in self._budgets if (pid := process.pid) is not None]
        return cpu_seconds(running) + cpu_seconds([os.getpid()], with_children=True)

    def _sample(self) -> None:
        """Record the peak memory of all processes. Raise `ProcessFailed` if a node has exited."""
        for process in self._budgets:
            if isinstance(process, Node):
                process.expect_running()
            if (pid := process.pid) is not None:
                self._peaks[process] = max(self._peaks.get(process, 0), peak_resident_bytes(pid))

    def _wait(self, what: str, condition: Callable[[], object]) -> None:
        def holds() -> object:
            self._sample()
            try:
                return condition()
            except (redis.RedisError, OSError):
                return False

        wait_until(holds, self._timeout_s, what, POLL_S)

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

        self._wait(f"`member {action}`", accepted)

    def _is_settled(self) -> bool:
        """Return whether the cluster is settled. Unlike `Cluster.settle`, this lets `_wait` sample memory."""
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


def _size_of(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total
