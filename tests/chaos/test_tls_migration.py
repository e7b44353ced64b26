"""Under client load, a cluster enables TLS and users, renews its certificates, and disables TLS again."""

import threading
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from tests.support.real_nodes import wait_for_ready_line
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, serve_command
from comity.ops.stopwatch import Stopwatch
from comity.server import pki_dir, tls

NODES = (1, 2, 3)
REQUEST_TIMEOUT_S = 10.0
"""A request counts as failed if no node answers it within this time."""


def restart(cluster: Cluster, *options: str) -> None:
    """Restart the nodes one at a time. "NODE" in an option is replaced by the node's directory name."""
    for node in cluster.nodes:
        node.stop()
        node.command = serve_command(node.endpoint, cluster.endpoints, node.data, "rocksdb")
        node.command += [option.replace("NODE", node.data.name) for option in options]
        node.start()
        wait_for_ready_line(node, 60)


class Clients:
    """Client threads that write continuously, and switch to another node or login method on failure."""

    def __init__(self, cluster: Cluster, ca: Path) -> None:
        self.cluster = cluster
        self.ca = ca
        self.logins: list[dict[str, Any]] = [{}]
        """Connection options to try, in order of preference."""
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

    def wait_for_progress(self) -> None:
        """Wait until the clients have completed 500 more operations."""
        wanted = self.done + 500
        until("clients to make progress", lambda: self.done >= wanted, 60)

    def _work(self, number: int) -> None:
        client: Any = None
        turn, written, watch = number, 0, Stopwatch()
        while not self.over:
            written += 1
            deadline_s, last_error = watch.elapsed_s() + REQUEST_TIMEOUT_S, ""
            while True:
                try:
                    client = client or self._connect(turn)
                    client.set(f"key{number}", written)
                    assert int(client.get(f"key{number}")) == written
                    self.done += 1
                    break
                except (redis.RedisError, OSError) as error:
                    client, turn, last_error = None, turn + 1, f"{type(error).__name__}: {error}"
                if watch.elapsed_s() > deadline_s:
                    self.failed.append(last_error)
                    break

    def _connect(self, turn: int) -> Any:
        port = self.cluster.endpoints[turn % 3].redis_port
        login = self.logins[turn // 3 % len(self.logins)]
        return redis.Redis(port=port, retry=Retry(NoBackoff(), 0), socket_timeout=5, **login)


@pytest.mark.soak
def test_enabling_renewing_and_disabling_tls_fails_no_request(tmp_path: Path) -> None:
    kept, password = pki_dir.create_pki_directory(
        tmp_path / "secrets", "comity", {node: ["127.0.0.1"] for node in NODES}
    )
    for node in NODES:
        users = tmp_path / f"secrets/node-{node}" / tls.USERS_FILE
        closed, opened = "user default off resetpass -@all", "user default on nopass ~* &* +@all"
        users.write_text(users.read_text().replace(closed, opened))
    secured: dict[str, Any] = {
        "ssl": True,
        "ssl_ca_certs": str(tmp_path / "secrets/ca.crt"),
        "ssl_check_hostname": False,
    }
    admin: dict[str, Any] = {**secured, "username": pki_dir.ADMIN, "password": password}
    secrets = ("--secrets", str(tmp_path / "secrets/NODE"))
    with Cluster(len(NODES), directory=tmp_path) as cluster:
        cluster.start(60)
        with Clients(cluster, tmp_path) as clients:
            restart(cluster, *secrets, "--tls", "optional")
            clients.logins = [admin, {}]
            clients.wait_for_progress()
            clients.logins = [admin]
            restart(cluster, *secrets)
            root: Any = redis.Redis(port=cluster.endpoints[0].redis_port, **admin)
            root.execute_command("ACL", "SETUSER", "default", "off", "resetpass")
            before = (tmp_path / "secrets/node-1/node.crt").read_bytes()
            assert len(kept.renew(within_days=10_000)) == 3
            assert (tmp_path / "secrets/node-1/node.crt").read_bytes() != before
            until(
                "new certificates",
                lambda: all("certificates taken up" in node.output() for node in cluster.nodes),
            )
            clients.wait_for_progress()
            root.execute_command("ACL", "SETUSER", "default", "on", "nopass")
            restart(cluster, *secrets, "--tls", "optional")
            clients.logins = [{}, admin]
            clients.wait_for_progress()
            clients.logins = [{}]
            restart(cluster)
            clients.wait_for_progress()
        assert clients.failed == []
        assert clients.done > 1000
