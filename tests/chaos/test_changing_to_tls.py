"""A cluster goes from insecure to TLS and users, gets new certificates, and goes back, while clients go
on."""

from __future__ import annotations

import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from comity.chaos.cluster import serve_command
from comity.chaos.network import Loopback
from comity.ops.processes import ServerProcess, wait_until
from comity.server import pki_dir, tls

NODES = (1, 2, 3)
PATIENCE_S = 10.0
"""A request fails that nobody answers for so long."""


class Cluster:
    """Three processes, each started again with other options."""

    def __init__(self, path: Path) -> None:
        self.path = path
        network = Loopback(NODES)
        self.endpoints = {node: network.endpoint(node) for node in NODES}
        self.processes: dict[int, ServerProcess] = {}

    def start(self, node: int, *options: str) -> None:
        """Begin to start one."""
        everybody, data = list(self.endpoints.values()), self.path / f"data-{node}"
        command = serve_command(self.endpoints[node], everybody, data, "rocksdb")
        log = self.path / f"log-{node}"
        log.unlink(missing_ok=True)
        self.processes[node] = ServerProcess(f"node {node}", [*command, *options], log)
        self.processes[node].start()

    def says(self, node: int, text: str) -> bool:
        """Whether it has said that since it was started."""
        self.processes[node].expect_running()
        return text in self.processes[node].log.read_text()

    def wait(self, node: int) -> None:
        """Until it serves."""
        wait_until(lambda: self.says(node, "\nready "), 60, f"node {node} to serve")

    def restart(self, *options: str) -> None:
        """One node after the other, each with its own secrets where they are among the options."""
        for node in NODES:
            self.processes[node].stop()
            self.start(node, *(option.replace("NODE", f"node-{node}") for option in options))
            self.wait(node)


class Clients:
    """Some that write all the time, and go to another node, or another way of speaking, when one does not
    answer."""

    def __init__(self, cluster: Cluster, ca: Path) -> None:
        self.cluster = cluster
        self.ca = ca
        self.logins: list[dict[str, Any]] = [{}]
        """Ways to connect, the preferred one first."""
        self.failed: list[str] = []
        self.done = 0
        self.over = False
        self._threads = [threading.Thread(target=self._work, args=(number,)) for number in range(4)]

    def __enter__(self) -> Clients:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.over = True
        for thread in self._threads:
            thread.join()

    def go_on(self) -> None:
        """Until much more was done, as things are now."""
        wanted = self.done + 500
        wait_until(lambda: self.done >= wanted, 60, "clients to go on")

    def _work(self, number: int) -> None:
        client: Any = None
        turn, written = number, 0
        while not self.over:
            written += 1
            until, trouble = time.monotonic() + PATIENCE_S, ""
            while True:
                try:
                    client = client or self._connect(turn)
                    client.set(f"key{number}", written)
                    assert int(client.get(f"key{number}")) == written
                    self.done += 1
                    break
                except (redis.RedisError, OSError) as error:
                    client, turn, trouble = None, turn + 1, f"{type(error).__name__}: {error}"
                if time.monotonic() > until:
                    self.failed.append(trouble)
                    break

    def _connect(self, turn: int) -> Any:
        port = self.cluster.endpoints[NODES[turn % 3]].redis_port
        login = self.logins[turn // 3 % len(self.logins)]
        return redis.Redis(port=port, retry=Retry(NoBackoff(), 0), socket_timeout=5, **login)


@pytest.mark.soak
def test_a_cluster_changes_to_tls_renews_its_certificates_and_goes_back(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    kept, password = pki_dir.create_pki_directory(
        tmp_path / "secrets", "comity", {node: ["127.0.0.1"] for node in NODES}
    )
    for node in NODES:
        users = tmp_path / f"secrets/node-{node}" / tls.USERS
        closed, opened = "user default off resetpass -@all", "user default on nopass ~* &* +@all"
        users.write_text(users.read_text().replace(closed, opened))
    secured: dict[str, Any] = {
        "ssl": True,
        "ssl_ca_certs": str(tmp_path / "secrets/ca.crt"),
        "ssl_check_hostname": False,
    }
    admin: dict[str, Any] = {**secured, "username": pki_dir.ADMIN, "password": password}
    secrets = ("--secrets", str(tmp_path / "secrets/NODE"))
    try:
        for node in NODES:
            cluster.start(node)
        for node in NODES:
            cluster.wait(node)
        with Clients(cluster, tmp_path) as clients:
            cluster.restart(*secrets, "--tls", "optional")
            clients.logins = [admin, {}]
            clients.go_on()
            clients.logins = [admin]
            cluster.restart(*secrets)
            root: Any = redis.Redis(port=cluster.endpoints[1].redis_port, **admin)
            root.execute_command("ACL", "SETUSER", "default", "off", "resetpass")
            before = (tmp_path / "secrets/node-1/node.crt").read_bytes()
            assert len(kept.renew(within_days=10_000)) == 3
            assert (tmp_path / "secrets/node-1/node.crt").read_bytes() != before
            for node in NODES:
                wait_until(partial(cluster.says, node, "certificates taken up"), 30, "new certificates")
            clients.go_on()
            root.execute_command("ACL", "SETUSER", "default", "on", "nopass")
            cluster.restart(*secrets, "--tls", "optional")
            clients.logins = [{}, admin]
            clients.go_on()
            clients.logins = [{}]
            cluster.restart()
            clients.go_on()
        assert clients.failed == []
        assert clients.done > 1000
    finally:
        for process in cluster.processes.values():
            process.kill()
