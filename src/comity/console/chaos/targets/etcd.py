"""etcd as it comes: fsync on, its own timeouts. It elects its leader by itself."""

from __future__ import annotations

import http.client
import json
import shutil
import subprocess
from contextlib import closing
from typing import Any

from comity.console.chaos.targets.target import Member, Target


class Etcd(Target):
    """`Etcd(3)`: a cluster of three members."""

    @classmethod
    def missing(cls) -> str:
        """The program has to be in PATH."""
        return "" if shutil.which("etcd") else "etcd is not installed; on Debian: apt-get install etcd-server"

    @property
    def url(self) -> str:
        """Names every member."""
        return "etcd://" + ",".join(f"{node.host}:{node.port}" for node in self.nodes)

    def version(self) -> str:
        """What the program says."""
        return f"etcd {subprocess.check_output(['etcd', '--version'], text=True).split()[2]}"

    def start(self) -> None:
        """All members know each other from the start."""
        members = ",".join(f"{node.data.name}=http://{node.peer_address}" for node in self.nodes)
        for node in self.nodes:
            clients, peers = f"http://{node.host}:{node.port}", f"http://{node.peer_address}"
            node.command = [
                *self.network.command_prefix(node.number),
                *("etcd", "--name", node.data.name, "--data-dir", str(node.data)),
                *("--listen-client-urls", clients, "--advertise-client-urls", clients),
                *("--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers),
                *("--initial-cluster", members),
            ]
            node.start()

    def serves(self, node: Member) -> bool:
        """Whether it answers a linearizable read."""
        return "header" in _ask(node, "kv/range", key="AA==")

    def leader(self) -> Member | None:
        """Of the members that say they lead, the one in the highest term."""
        terms = {}
        for node in self.nodes:
            status = {} if node.paused else _ask(node, "maintenance/status")
            if "leader" in status and status["leader"] == status["header"]["member_id"]:
                terms[int(status["raftTerm"])] = node
        return terms[max(terms)] if terms else None


def _ask(node: Member, path: str, **request: str) -> dict[str, Any]:
    """The answer of etcd's JSON gateway; empty when there is none."""
    try:
        with closing(http.client.HTTPConnection(node.host, node.port, timeout=2.0)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(request))
            return dict(json.load(connection.getresponse()))
    except (OSError, ValueError, http.client.HTTPException):
        return {}
