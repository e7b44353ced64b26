"""The cluster under test, and what an operator does to it."""

import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.programs import slow_reads_library
from comity.chaos.cluster import Cluster, Node
from comity.chaos.network import Endpoint, Loopback
from comity.chaos.slow_links import SlowLinks
from comity.ops.processes import ProcessFailed
from comity.server.pki_dir import PkiDirectory

MEMORY_LIMIT_MIB = 512
DISK_READ_US = 1000
ROUND_TRIP_S = 0.02
MEGABITS_PER_S = 200
NODE_IDS = range(1, 6)
"""The three first members, and two replacements."""


class LimitedCluster(Cluster):
    """Three nodes with TLS and default settings. `spare` is the follower that is replaced next, and `staying`
    has the other two.
    """

    def __init__(self, directory: Path) -> None:
        self._library = slow_reads_library(directory, DISK_READ_US)
        self._backup_key = secrets.token_hex(32)
        network, self._links = Loopback(NODE_IDS), SlowLinks(ROUND_TRIP_S, MEGABITS_PER_S)
        self._relays = {node: self._links.relay_to(network.endpoint(node).peer_port) for node in NODE_IDS}
        super().__init__(network=network, directory=directory, secure=True, proxy_ports=self._relays)
        *self.staying, self.spare = self.nodes

    def _make_node(self, endpoint: Endpoint, engine: str, keyspaces: Sequence[str]) -> Node:
        node = super()._make_node(endpoint, engine, keyspaces)
        node.command[:0] = [
            "env",
            f"LD_PRELOAD={self._library}",
            f"COMITY_MEMORY_BYTES={MEMORY_LIMIT_MIB << 20}",
        ]
        return node

    def start(self, timeout_s: float = 60.0) -> None:
        super().start(timeout_s)
        leader = self.wait_leader()
        *self.staying, self.spare = sorted(self.nodes, key=lambda node: node is not leader)

    def close(self) -> None:
        super().close()
        self._links.close()

    def term(self) -> int:
        """Return the Raft term, which each election raises."""
        return int((self.staying[0].status() or {})["groups"]["default"]["term"])

    def run(self, *words: str) -> str:
        """Run a `comity` command as the administrator, and return its output."""
        url = f"rediss://{self.login.user}:{self.login.password}@{self.staying[0].endpoint.redis_address}"
        environment = {
            **os.environ,
            "COMITY_URL": url,
            "COMITY_CA": self.login.ca,
            "BACKUP_KEY": self._backup_key,
        }
        command = [sys.executable, "-m", "comity", *words]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ProcessFailed(f"comity {' '.join(words)}: {done.stdout}{done.stderr}")
        return done.stdout

    def replace_follower(self) -> float:
        """Kill a follower and replace it. Return the seconds from the new node's start until it votes."""
        self.spare.kill()
        shutil.rmtree(self.spare.data)
        self.run("member", "remove", str(self.spare.number))
        endpoint = self.network.endpoint(len(self.nodes) + 1)
        PkiDirectory(self.directory / "secrets").issue_node(endpoint.node, [endpoint.host])
        relayed = replace(endpoint, peer_port=self._relays[endpoint.node])
        self.run("member", "add", str(endpoint.node), relayed.peer_address, endpoint.redis_address)
        with self.staying[0].client(60) as client:
            token = client.execute_command("COMITY.TOKEN", "INVITE", endpoint.node).decode()
        self.spare = self._make_node(endpoint, "rocksdb", ())
        self.spare.command += ["--joining", f"--join-token={token}"]
        self.nodes.append(self.spare)
        began_s = time.monotonic()
        self.spare.start()
        self.run("member", "promote", str(endpoint.node), "--wait", "15m")
        self.wait_ready(900, [self.spare])
        return time.monotonic() - began_s
