"""The soak test's cluster, with TLS, users and encryption at rest, and the faults that it suffers.

Node 1 is frozen and partitioned, but never killed while the clients run, because a restart would hide a
memory leak. Node 2 keeps its data directory, so that a leak of disk space shows. The third node is replaced
again and again.
"""

import random
import secrets
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import redis
from tests.soak.records import CHANGING, SHARDED
from tests.support.settling import has_finished

from comity.chaos.cluster import Cluster, Node
from comity.chaos.faults import FAULT_FAMILIES, Fault, FaultFamilies
from comity.chaos.network import Endpoint, Namespaces
from comity.ops.admin_http import post_json
from comity.ops.keyspace_status import KeyspaceStatus, query_keyspaces
from comity.server.pki_dir import ADMIN_PASSWORD_FILE, PkiDirectory
from comity.system.files import replace_file

SETTINGS = """\
cache_bytes = "1mb"
block_cache_bytes = "2mb"
reserve_bytes = 0

[bounds]
segment_bytes = "1mb"
log_bytes = "4mb"
"""
"""Small caches and logs, which fill up during the warm-up and are then recycled many times."""
MODES = ("raft", "chain", "primary-backup", "paxos")
STEP_TIMEOUT_S = 8.0
"""How long the nemesis waits for a step of a node replacement before it goes on to other faults."""


class Machines(Namespaces):
    """Four network namespaces for any number of node IDs. Nodes 3 and up alternate between the last two."""

    def __init__(self) -> None:
        super().__init__(range(1, 5))

    @staticmethod
    def _machine(node: int) -> int:
        return node if node < 3 else 4 - node % 2

    def endpoint(self, node: int) -> Endpoint:
        return replace(super().endpoint(self._machine(node)), node=node)

    def command_prefix(self, node: int) -> list[str]:
        return super().command_prefix(self._machine(node))

    def cut(self, source: int, target: int) -> None:
        super().cut(self._machine(source), self._machine(target))


class SoakCluster(Cluster):
    """A secure cluster whose members change. `nodes` lists those that serve clients and suffer faults."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "disk.key").write_text(secrets.token_hex(32))
        (directory / "comity.toml").write_text(SETTINGS)
        self.disk_key = f"file:{directory / 'disk.key'}"
        self.changes: Counter[str] = Counter()
        """The number of accepted ALTERs and of finished node replacements."""
        self.leaving: Node | None = None
        """The node that is being removed. It runs until its replicas have moved."""
        self._replacement: Iterator[bool] | None = None
        options = ["--config", str(directory / "comity.toml"), "--encryption-key", self.disk_key]
        super().__init__(3, network=Machines(), directory=directory, secure=True, options=options)
        # With the password, an engineer can inspect a run that is stuck, or the data that a failure leaves.
        replace_file(directory / "secrets" / ADMIN_PASSWORD_FILE, self.login.password.encode())

    def node(self, number: int) -> Node:
        return next(node for node in self.nodes if node.number == number)

    def leader(self, group: str = "default") -> Node | None:
        claims = [(self._view(node, group), node) for node in self.nodes]
        leaders = [(view["term"], node) for view, node in claims if view.get("leader") == node.number]
        return max(leaders, key=lambda each: each[0])[1] if leaders else None

    @staticmethod
    def _view(node: Node, group: str = "default") -> dict[str, Any]:
        status = node.status() if node.running and not node.paused else None
        return (status or {}).get("groups", {}).get(group, {})

    def close(self) -> None:
        if self.leaving is not None:
            self.leaving.kill()
        super().close()

    def call(self, *command: Any) -> Any:
        """Execute a command on node 1 as the administrator. Raises `redis.RedisError`."""
        with self.node(1).client() as client:
            return client.execute_command(*command)

    def keyspaces(self) -> list[KeyspaceStatus]:
        """Return the status of the keyspaces according to node 1, or nothing if it does not respond."""
        try:
            return query_keyspaces(self.node(1).endpoint.redis_address)
        except redis.RedisError, OSError:
            return []

    def restored_node(self, data: Path) -> Node:
        """Return a node for the restored directory `data`, at the address of the stopped node 1."""
        first = self.node(1)
        command = list(first.command)
        command[command.index("--data") + 1] = str(data)
        command[command.index("--members") + 1] = self.members.partition(",")[0]
        return Node(first.endpoint, command, self.directory / "restored.log", data, self.login)

    # -- replacing a node

    @property
    def replacing(self) -> bool:
        """Whether a node replacement has begun and not finished."""
        return self._replacement is not None

    def advance_replacement(self, timeout_s: float) -> bool:
        """Begin or continue a node replacement, and return whether its next step finished in time."""
        self._replacement = self._replacement or self._replace_last_node()
        deadline_s = time.monotonic() + timeout_s
        for step_finished in self._replacement:
            if step_finished or time.monotonic() > deadline_s:
                return step_finished
            time.sleep(0.2)
        self._replacement = None
        return True

    def _replace_last_node(self) -> Iterator[bool]:
        """Add a node and remove its predecessor. Yield True after each step, and False while waiting."""
        old = self.nodes[-1]
        endpoint = self.network.endpoint(old.number + 1)
        PkiDirectory(self.directory / "secrets").issue_node(endpoint.node, [endpoint.host])
        while not (token := self._join_token(endpoint.node)):
            yield False
        addresses = {"peer": endpoint.peer_address, "redis": endpoint.redis_address}
        yield from self._change_member("add", endpoint.node, "learners", addresses)
        self._advertised_endpoints = [node.endpoint for node in self.nodes]
        new = self._make_node(endpoint, "rocksdb", ())
        new.command += ["--joining", f"--join-token={token}"]
        self.nodes = [*self.nodes, new]
        new.start()
        yield True
        yield from self._change_member("promote", new.number, "voters", {})
        yield True
        self.leaving, self.nodes = old, [node for node in self.nodes if node is not old]
        old.resume()
        old.start()
        yield from self._change_member("remove", old.number, None, {})
        yield True
        while not self._is_drained(old.number):
            yield False
        old.kill()
        self.leaving = None
        shutil.rmtree(old.data)
        self.changes["nodes replaced"] += 1

    def _join_token(self, node: int) -> str:
        try:
            return self.call("COMITY.TOKEN", "INVITE", node).decode()
        except redis.RedisError:
            return ""

    def _change_member(
        self, action: str, node: int, role: str | None, addresses: dict[str, str]
    ) -> Iterator[bool]:
        """Repeat a membership change until the leader confirms it, or lists the node in `role`."""
        body = {"action": action, "node": node, "keyspace": "default", **addresses}
        while True:
            for each in filter(None, (*self.nodes, self.leaving)):
                view = self._view(each)
                if view.get("leader") == each.number:
                    roles = [name for name in ("voters", "learners") if node in view["members"].get(name, ())]
                    if post_json(each.endpoint.admin_address, "/members", body)[0] == 200:
                        return
                    if roles == ([role] if role else []) and self._join_token(node):  # A write commits it.
                        return
            yield False

    def _is_drained(self, node: int) -> bool:
        keyspaces = self.keyspaces()
        if not keyspaces or any(node in shard["nodes"] for each in keyspaces for shard in each.shards):
            return False
        try:
            return has_finished(self.call, *(each.name for each in keyspaces))
        except redis.RedisError:
            return False


def _kill(victims: Sequence[Node]) -> str:
    for node in victims:
        node.kill()
    return ", ".join(node.name for node in victims)


def _leader_or_other(cluster: SoakCluster, rng: random.Random) -> Node:
    """Return the leader, or a random other node if that is node 1."""
    other, leader = rng.choice(cluster.nodes[1:]), cluster.leader()
    return leader if leader in cluster.nodes[1:] else other


def _restart(cluster: SoakCluster, rng: random.Random) -> str:
    node = _leader_or_other(cluster, rng)
    node.stop()
    return node.name


def _alter(cluster: SoakCluster, *words: Any) -> str:
    try:
        cluster.call("KEYSPACE", "ALTER", *words)
    except redis.RedisError as error:
        return f"{words}: {error}"
    cluster.changes["ALTERs"] += 1
    return " ".join(map(str, words))


def _reshard(cluster: SoakCluster, rng: random.Random) -> str:
    return _alter(cluster, rng.choice((SHARDED, SHARDED, ":db1")), "SHARDS", rng.randint(1, 4))


def _change_mode(cluster: SoakCluster, rng: random.Random) -> str:
    # Transactions and scripts need a log, so the sharded keyspace is never leaderless.
    name, modes = rng.choice(((CHANGING, MODES), (CHANGING, MODES), (SHARDED, MODES[:-1])))
    return _alter(cluster, name, "REPLICATION", rng.choice(modes))


def _change_members(cluster: SoakCluster, rng: random.Random) -> str:
    """Take one or two steps of a node replacement, so that other faults strike between its steps."""
    for _ in range(rng.randint(1, 2)):
        if not cluster.advance_replacement(STEP_TIMEOUT_S):
            break
    leaving = f"; {cluster.leaving.name} is leaving" if cluster.leaving else ""
    return ", ".join(node.name for node in cluster.nodes) + leaving


FAULTS: FaultFamilies = {
    "kill": (
        Fault("kill -9 one", lambda cluster, rng: _kill([_leader_or_other(cluster, rng)]), (0.0, 4.0), 4),
        Fault("kill -9 majority", lambda cluster, rng: _kill(cluster.nodes[1:]), (0.0, 3.0), 1),
        Fault("restart one", _restart, (0.0, 2.0), 1),
    ),
    "pause": FAULT_FAMILIES["pause"],
    "cut": FAULT_FAMILIES["cut"],
    "alter": (Fault("reshard", _reshard, (0.0, 0.5)), Fault("change mode", _change_mode, (0.0, 0.5))),
    "member": (Fault("change members", _change_members, (0.0, 0.5)),),
}
