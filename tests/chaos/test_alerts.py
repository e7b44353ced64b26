"""Each injected problem on real nodes fires the matching alert once, and no other. `make soak` runs these."""

import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from tests.support.faulty_nodes import PatchedNodes
from tests.support.webhook_server import webhook_server

from comity.chaos.cluster import Cluster
from comity.server import pki_dir

pytestmark = pytest.mark.soak

SLOW_DISK = """
import os, time

write = os.fdatasync


def write_late(file):
    time.sleep(0.15)
    write(file)


os.fdatasync = write_late
"""
DROP_MESSAGES = """
from comity.server.peers.server import PeerPort

send, count = PeerPort.send, [0]


def send_some(self, frames):
    count[0] += 1
    send(self, frames if count[0] % 3 else [])


PeerPort.send = send_some
"""


class Load:
    """Client threads that write and read, each through one node, until stopped."""

    def __init__(self, cluster: Cluster, clients: int, pause_s: float, key: Callable[[int], str]) -> None:
        self.ended = threading.Event()
        self.threads = [
            threading.Thread(target=self._run, args=(cluster, number, pause_s, key))
            for number in range(clients)
        ]
        for thread in self.threads:
            thread.start()

    def _run(self, cluster: Cluster, number: int, pause_s: float, key: Callable[[int], str]) -> None:
        count = number
        while not self.ended.is_set():
            try:
                with cluster.nodes[number % 3].client(5.0) as client:
                    while not self.ended.wait(pause_s):
                        count += 7
                        client.set(key(count), "x" * 100)
                        client.get(key(count))
            except redis.RedisError, OSError:
                self.ended.wait(0.2)

    def end(self) -> None:
        """Stop the clients and wait for their threads."""
        self.ended.set()
        for thread in self.threads:
            thread.join()


@pytest.fixture
def hook() -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Yield a webhook URL and the list of alerts that it receives."""
    with webhook_server() as found:
        yield found


def fired_alerts(
    cluster: Cluster, hook: tuple[str, list[dict[str, Any]]], load: Load, seconds: float
) -> list[tuple[str, str]]:
    """Send alerts to the webhook for `seconds`, stop the load, and return (alert, subject) of those that
    fired.
    """
    address, received = hook
    with cluster.node(1).client(10.0) as client:
        client.config_set("comity-alert-to", address)
    time.sleep(seconds)
    load.end()
    return [(each["alert"], each["subject"]) for each in received if each["firing"]]


def any_key(count: int) -> str:
    return f"key:{count % 5000}"


@pytest.mark.parametrize(("patch", "alert"), [(SLOW_DISK, "slow-disk"), (DROP_MESSAGES, "messages-lost")])
def test_slow_disk_and_message_loss_each_fire_one_alert(
    patch: str, alert: str, hook: tuple[str, list[Any]], tmp_path: Path
) -> None:
    with Cluster(3, network=PatchedNodes(range(1, 4), tmp_path, patch)) as cluster:
        cluster.start()
        assert fired_alerts(cluster, hook, Load(cluster, 12, 0.02, any_key), 75.0) == [(alert, "node 2")]


def test_hot_key_fires_one_alert(hook: tuple[str, list[Any]]) -> None:
    with Cluster(3) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        words = (
            "--url",
            f"redis://{leader.endpoint.redis_address}",
            "--keys",
            "1",
            "--requests",
            "100000000",
        )
        bench = subprocess.Popen([sys.executable, "-m", "comity", "bench", *words], stdout=subprocess.DEVNULL)
        try:
            found = fired_alerts(cluster, hook, Load(cluster, 1, 0.1, any_key), 110.0)
        finally:
            bench.kill()
            bench.wait()
        assert found == [("hot-key", f"node {leader.number}")]


def test_nearly_full_queue_fires_one_alert(
    hook: tuple[str, list[Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMITY_BOUNDS_COMMANDS_WAITING", "500")
    patch = SLOW_DISK.replace("0.15", "0.06")
    ended = threading.Event()

    def fill(cluster: Cluster) -> None:
        with cluster.wait_leader().client(10.0) as client:
            while not ended.is_set():
                with client.pipeline(transaction=False) as pipe:
                    for number in range(100):
                        pipe.set(any_key(number), "x")
                    pipe.execute(raise_on_error=False)

    with Cluster(3, network=PatchedNodes(range(1, 4), tmp_path, patch, where=(1, 2, 3))) as cluster:
        cluster.start()
        threads = [threading.Thread(target=fill, args=(cluster,)) for _ in range(12)]
        for thread in threads:
            thread.start()
        try:
            found = fired_alerts(cluster, hook, Load(cluster, 1, 0.1, any_key), 40.0)
        finally:
            ended.set()
            for thread in threads:
                thread.join()
        full = ("queue-full-soon", "keyspace default")
        assert found.count(full) == 1
        assert {alert for alert, _ in found} <= {"queue-full-soon", "slow-disk"}, "the disk is slow, too"


def test_expiring_certificate_fires_one_alert_per_node(hook: tuple[str, list[Any]]) -> None:
    with Cluster(3, secure=True) as cluster:
        for node in cluster.nodes:
            secrets = pki_dir.PkiDirectory(cluster.directory / "secrets")
            secrets.issue_node(node.number, [node.endpoint.host], days=5)
        cluster.start()
        found = fired_alerts(cluster, hook, Load(cluster, 3, 0.1, any_key), 25.0)
        assert sorted(found) == [("certificate-ends", f"node {node}") for node in (1, 2, 3)]


def test_rolling_restart_fires_no_alert(hook: tuple[str, list[Any]]) -> None:
    with Cluster(3) as cluster:
        cluster.start()
        load = Load(cluster, 6, 0.05, any_key)

        def restart() -> None:
            for node in cluster.nodes:
                time.sleep(15.0)
                node.stop()
                node.start()
                cluster.wait_ready()

        restarting = threading.Thread(target=restart)
        restarting.start()
        found = fired_alerts(cluster, hook, load, 75.0)
        restarting.join()
        assert found == []
