"""The stages of the large run, on real processes."""

import json
import os
import shutil
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import hiredis
import redis

from benchmarks.large.bulk import MIN_SHARE_IN_TIME, Bulk, compare_all, keys_of
from benchmarks.large.clients import DELETED_DIGIT, EXPIRED_DIGIT, WRITTEN_KEYS, is_lasting, steady_clients
from benchmarks.large.report import GB, Result
from benchmarks.machine import cpu_seconds
from benchmarks.sizing.data import DataSet, WrongData, connect
from benchmarks.sizing.meter import Meter, size_of
from benchmarks.sizing.reboots import PAUSE_S, has_recovery_point
from benchmarks.sizing.report import MIB, NODE_BUDGET_BYTES
from benchmarks.sizing.steps import COMITY, WITH_BUDGET, FixedPorts
from comity.chaos.cluster import Node, serve_command
from comity.ops.admin_http import post_json
from comity.ops.login import Login
from comity.ops.processes import ProcessFailed, ServerProcess

STAGES = ("load", "delete", "expire", "restart", "add", "remove", "backup", "restore", "compare", "flush")
NEEDS = {"remove": "add", "restore": "backup", "compare": "restore"}
TOOL_BUDGETS_BYTES = {"backup": 512 * MIB, "restore": 1024 * MIB}
"""What the manual tells operators to provide."""
MIN_TIMEOUT_S, MIN_BYTES_PER_S = 300.0, 4 * MIB
"""A wait fails after this long, plus the time that all data takes at this rate."""
SPACE_TIMEOUT_S, EMPTY_NODE_BYTES = 600.0, 128 * MIB
FAILURES = (RuntimeError, OSError, redis.RedisError, hiredis.ReplyError)


@dataclass(frozen=True)
class Plan:
    """The options of a run. Without `backup_rate`, the backup has its default."""

    data: DataSet
    directory: Path
    base_port: int
    backup_rate: str | None

    @property
    def loaded(self) -> Path:
        """Where the loaded node is kept. A later run can use it only with the same data and addresses."""
        return self.directory / f"loaded-{self.data.keys}x{self.data.value_bytes}-port-{self.base_port}"


class Run:
    """One node that goes through the stages, in the empty directory `home`. A stage returns its remark."""

    def __init__(self, stack: ExitStack, plan: Plan, home: Path) -> None:
        self._stack, self._plan, self._home, self._data = stack, plan, home, plan.data
        self._timeout_s = MIN_TIMEOUT_S + plan.data.keys * plan.data.value_bytes / MIN_BYTES_PER_S
        self._ports, self._budgets = FixedPorts(plan.base_port), dict[ServerProcess, int]()
        self._node = self._make_node("node 1", 1, home / "node-1")
        self._replica = self._make_node("replica", 2, home / "node-2", "--joining")
        self._restored = self._make_node("restored node", 3, home / "restored" / "node-1")
        self._meter, self._result = Meter(self._budgets, plan.directory, self._timeout_s), Result("start")
        self._gone_digits: set[int] = set()
        self._backed_up_writes: list[bytes | None] = []
        """The writer's values at a time that the backup's last recovery point covers."""

    def start(self, *, is_loaded: bool) -> None:
        """Start the node, empty or from the kept directory."""
        if is_loaded:
            shutil.copytree(self._plan.loaded, self._node.data, copy_function=_link_or_copy)
        self._start_node(self._node)

    def keep_loaded(self) -> None:
        """Stop the node, keep its directory for later runs, and start it again."""
        self._node.stop(self._timeout_s)
        shutil.rmtree(self._plan.loaded, ignore_errors=True)
        shutil.copytree(self._node.data, self._plan.loaded, copy_function=_link_or_copy)
        self._start_node(self._node)

    def measure(self, stage: str) -> Result:
        """Run a stage beside the steady clients. A failure becomes part of the result."""
        self._result = result = Result(stage)
        disk_bytes = size_of(self._plan.directory)
        self._meter = Meter(self._budgets, self._plan.directory, self._timeout_s)
        port, is_complete = self._node.endpoint.redis_port, stage not in ("load", "flush")
        clients = steady_clients(port, self._data, result.clients, is_complete=is_complete)
        try:
            terms, node_cpu_s = self._terms(), 0.0 if stage == "restart" else self._node_cpu_seconds()
            with clients:
                result.remark = getattr(self, stage)()
            result.node_cpu_seconds = self._node_cpu_seconds() - node_cpu_s
            result.elections = self._terms() - terms
            for process in self._budgets:
                if process.starts and b"Traceback" in process.log.read_bytes():
                    raise ProcessFailed(f"{process.log} has a traceback")
        except FAILURES as error:
            result.error = str(error) or type(error).__name__
        for process in self._budgets:
            process.crashed()  # The meter reports an exit once, and not in every later sample.
        used = self._meter.result(self._data.keys, stage)
        result.seconds, result.cpu_seconds, result.memory = used.seconds, used.cpu_seconds, used.memory
        result.peak_disk_bytes = disk_bytes + used.disk_growth_bytes
        return result

    # -- the stages

    def load(self) -> str:
        """Write all keys."""
        self._bulk().load()
        self._check_sample()
        return f"{self._data.keys:,} keys, {self._live_bytes() / GB:.2f} GB of values"

    def delete(self) -> str:
        """Delete a tenth of the keys with SCAN and UNLINK."""
        self._gone_digits.add(DELETED_DIGIT)
        self._bulk().delete_tenth()
        self._check_sample()
        return ""

    def expire(self) -> str:
        """Let another tenth expire at once, and wait until the node has deleted them."""
        self._gone_digits.add(EXPIRED_DIGIT)
        before = self._expired_keys()
        deadline_s, in_time = self._bulk().expire_tenth()
        self._meter.wait("the expiry", lambda: self._expired_keys() >= before + in_time, PAUSE_S)
        remark = f"{in_time:,} keys were gone {time.time() - deadline_s:.1f} s after their deadline"
        self._check_sample()
        if in_time < MIN_SHARE_IN_TIME * (self._data.keys // 10):
            raise RuntimeError(f"too few keys got their TTL before it ended: {remark}")
        return remark

    def restart(self) -> str:
        """Kill the node, start it, and wait until it has acknowledged a write."""
        self._node.kill()
        self._start_node(self._node)
        return ""

    def add(self) -> str:
        """Add a node, wait until it has copied all data, and let it vote."""
        applied, endpoint = self._applied(self._node), self._replica.endpoint
        self._replica.start()
        self._change_member("add", peer=endpoint.peer_address, redis=endpoint.redis_address)
        began_s = time.monotonic()
        self._meter.wait("the copy", lambda: self._applied(self._replica) >= applied, PAUSE_S)
        self._change_member("promote")
        seconds = time.monotonic() - began_s
        self._meter.wait("the replica", self._replica.healthy, PAUSE_S)
        return f"the replica copied {self._live_bytes() / seconds / 1e6:.1f} MB of values a second"

    def remove(self) -> str:
        """Remove that node, and delete its data."""
        self._change_member("remove")
        self._replica.kill()
        self._wait_for_write(self._node)
        shutil.rmtree(self._replica.data)
        return ""

    def backup(self) -> str:
        """Back up without test restores, until a recovery point covers the writes made during the copy."""
        options = [f"--url={self._node.endpoint.redis_address}", f"--spool={self._home / 'spool'}"]
        if self._plan.backup_rate:
            options.append(f"--rate={self._plan.backup_rate}")
        target = self._home / "backup"
        backup = self._start_tool("backup", "run", target.as_uri(), "--verify-every=never", *options)
        try:
            self._meter.wait("the snapshot", partial(has_recovery_point, backup, self._node, 0), PAUSE_S)
            self._backed_up_writes = self._call(self._node, "MGET", *WRITTEN_KEYS)
            for _ in range(2):  # Only the second recovery point from now is sure to have begun after now.
                is_covered = partial(has_recovery_point, backup, self._node, time.time())
                self._meter.wait("a recovery point", is_covered, PAUSE_S)
        finally:
            backup.kill()
        return f"the backup has {size_of(target) / GB:.2f} GB"

    def restore(self) -> str:
        """Restore the backup into a new node, and wait until that has acknowledged a write."""
        target = self._home / "backup"
        restore = self._start_tool("restore", target.as_uri(), f"--data={self._restored.data.parent}")
        self._meter.wait("the restore", lambda: not restore.running)
        if restore.exit_code:
            raise ProcessFailed(f"the restore exited with code {restore.exit_code}: {restore.tail(3)}")
        shutil.rmtree(target)
        self._start_node(self._restored)
        return ""

    def compare(self) -> str:
        """Check that the restored node has exactly what clients have written, and then delete it."""
        restored = self._restored
        try:
            found = self._call(restored, "MGET", *WRITTEN_KEYS)
            if any(
                int(new or 0) < int(old or 0) for new, old in zip(found, self._backed_up_writes, strict=True)
            ):
                raise WrongData("the restore lacks a write of the steady writer")
            compare_all(restored.endpoint.redis_port, self._data, self._is_live, self._meter.sample)
        finally:
            restored.kill()
        shutil.rmtree(restored.data)
        return "the restore is equal"

    def flush(self) -> str:
        """Delete all keys, and wait until nearly all the space of the node's tables is free."""
        state, began_s = self._node.data / "state", time.monotonic()
        goal_bytes = min(size_of(state) // 10, EMPTY_NODE_BYTES) + 4 * MIB
        self._call(self._node, "FLUSHALL")
        self._result.clients.longest_wait_s = time.monotonic() - began_s
        self._meter.wait(
            "the disk space",
            lambda: size_of(state) < goal_bytes or time.monotonic() > began_s + SPACE_TIMEOUT_S,
            PAUSE_S,
        )
        if (left_bytes := size_of(state)) >= goal_bytes and time.monotonic() > began_s + SPACE_TIMEOUT_S:
            raise TimeoutError(f"the tables still take {left_bytes / GB:.2f} GB")
        return f"the node's directory has {size_of(self._node.data) / GB:.2f} GB left"

    # -- checks

    def _is_live(self, number: int) -> bool:
        return is_lasting(number) or number % 10 not in self._gone_digits

    def _live_keys(self) -> int:
        return self._data.keys - sum(len(range(digit, self._data.keys, 10)) for digit in self._gone_digits)

    def _live_bytes(self) -> int:
        return self._live_keys() * self._data.value_bytes

    def _check_sample(self) -> None:
        """Compare some keys, and the number of keys, with what clients have written."""
        node, numbers = self._node, self._data.sample(self._result.stage)
        with closing(connect(node.endpoint)) as connection:
            self._data.compare(connection, list(filter(self._is_live, numbers)))
        gone = keys_of(self._data, (number for number in numbers if not self._is_live(number)))
        if gone and self._call(node, "EXISTS", *gone):
            raise WrongData(f"{node.name} has keys that should be gone")
        with node.client(self._timeout_s) as client:
            total, written = client.pipeline().dbsize().exists(*WRITTEN_KEYS).execute()
        if total - written != self._live_keys():
            raise WrongData(f"{node.name} has {total - written:,} keys instead of {self._live_keys():,}")

    # -- processes and requests

    def _make_node(self, name: str, ports: int, data: Path, *options: str) -> Node:
        """Prepare a node on the first, second or third set of ports. Only one that joins has another ID."""
        endpoint = self._ports.endpoint(ports)
        if "--joining" in options:
            members = [self._ports.endpoint(1)]
        else:
            endpoint = replace(endpoint, node=1)
            members = [endpoint]
        command = [*WITH_BUDGET, *serve_command(endpoint, members, data, "rocksdb"), *options]
        node = Node(endpoint, command, self._home / f"{name.replace(' ', '-')}.log", data, Login())
        node.name = name
        self._stack.callback(node.kill)
        self._budgets[node] = NODE_BUDGET_BYTES
        return node

    def _start_node(self, node: Node) -> None:
        node.start()
        self._wait_for_write(node)

    def _wait_for_write(self, node: Node) -> None:
        self._meter.wait(f"a write to {node.name}", lambda: self._call(node, "DEL", "absent") == 0)

    def _start_tool(self, name: str, *words: str) -> ServerProcess:
        environment = {"TMPDIR": str(self._home)}
        tool = ServerProcess(
            name, [*COMITY, name, *words], self._home / f"{name}.log", environment=environment
        )
        self._stack.callback(tool.kill)
        self._budgets[tool] = TOOL_BUDGETS_BYTES[name]
        tool.start()
        return tool

    def _bulk(self) -> Bulk:
        return Bulk(self._node.endpoint.redis_port, self._data, self._result.clients, self._meter.sample)

    def _call(self, node: Node, *command: Any) -> Any:
        with node.client(self._timeout_s) as client:
            return client.execute_command(*command)  # type: ignore[no-untyped-call]

    def _change_member(self, action: str, **addresses: str) -> None:
        body = {"action": action, "node": self._replica.number, "keyspace": "default", **addresses}
        address = self._node.endpoint.admin_address
        self._meter.wait(
            f"`member {action}`", lambda: post_json(address, "/members", body)[0] == 200, PAUSE_S
        )

    def _node_cpu_seconds(self) -> float:
        self._node.expect_running()
        return cpu_seconds(filter(None, [self._node.pid]))

    def _terms(self) -> int:
        groups = json.loads(self._call(self._node, "COMITY.STATUS"))["groups"]
        return sum(group["term"] for group in groups.values())

    def _applied(self, node: Node) -> int:
        return int((node.status() or {}).get("store", {}).get("applied", 0))

    def _expired_keys(self) -> int:
        return int(self._call(self._node, "INFO", "stats")["expired_keys"])


def _link_or_copy(source: str, target: str) -> None:
    """Share RocksDB's tables, which never change, and copy the other files."""
    if source.endswith(".sst"):
        os.link(source, target)
    else:
        shutil.copy2(source, target)
