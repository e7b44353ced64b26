"""The leader's disk hangs under load, on real processes with default settings."""

import itertools
import re
import threading
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel
from tests.support.faulty_nodes import PatchedNodes
from tests.support.waiting import until
from tests.support.webhook_server import webhook_server

import comity
from comity.chaos.cluster import Cluster, Node
from comity.ops.stopwatch import Stopwatch

pytestmark = pytest.mark.no_forks

HANGING_DISK = """
import threading, time

def hanging(sync):
    def call(file):
        on_loop = threading.current_thread() is threading.main_thread()
        while os.path.exists(f"{FOLDER}/hang-{NODE}") and (on_loop or not ON_LOOP or os.path.exists(BEGUN)):
            open(BEGUN, "a").close()
            time.sleep(0.05)
        if not ON_LOOP:
            time.sleep(0.006)  # This is slow enough to keep the WAL on its thread.
        sync(file)
    return call

BEGUN = f"{FOLDER}/begun"
os.fdatasync, os.fsync = hanging(os.fdatasync), hanging(os.fsync)
"""
VALUE = b"x" * 10_000
MAX_GAP_S = 10


class Writer(threading.Thread):
    """Writes through one client without a pause, and records when each write succeeded."""

    def __init__(self, client: Any, name: str) -> None:
        super().__init__(name=name, daemon=True)
        self.client = client
        self.ended = threading.Event()
        self.watch = Stopwatch()
        self.times_s: list[float] = []
        self.start()

    def run(self) -> None:
        while not self.ended.is_set():
            try:
                self.client.set(f"{self.name}{len(self.times_s) % 500}", VALUE)
            except redis.RedisError:
                self.ended.wait(0.02)
            else:
                self.times_s.append(self.watch.elapsed_s())

    def longest_gap_s(self) -> float:
        return max(end - start for start, end in itertools.pairwise([*self.times_s, self.watch.elapsed_s()]))


def await_writes(writers: list[Writer], count: int) -> None:
    wanted = {writer: len(writer.times_s) + count for writer in writers}
    until(f"{count} more writes", lambda: all(len(each.times_s) > wanted[each] for each in writers), 120)


def resident_mib(node: Node) -> int:
    return int(re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{node.pid}/status").read_text())[0]) >> 10


@pytest.mark.parametrize(
    ("on_loop", "secure"),
    [(False, False), *(pytest.param(True, secure, marks=pytest.mark.soak) for secure in (False, True))],
)
def test_clients_resume_when_the_leaders_disk_hangs(on_loop: bool, secure: bool, tmp_path: Path) -> None:
    patch = f"FOLDER, ON_LOOP = {str(tmp_path)!r}, {on_loop}\n{HANGING_DISK}"
    network = PatchedNodes(range(1, 4), tmp_path, patch, where=range(1, 4))
    with Cluster(3, network=network, secure=secure) as cluster, webhook_server() as (url, alerts):
        cluster.start()
        first_leader = cluster.wait_leader()
        with first_leader.client(10.0) as admin:
            admin.config_set("comity-alert-to", url)
            options = {"ssl": True} if secure else {}
            given = admin.connection_pool.connection_kwargs
            options |= {name: given[name] for name in ("username", "password", "ssl_ca_certs") if secure}
        nodes = sorted(cluster.nodes, key=lambda node: node is not first_leader)
        addresses = [(node.endpoint.host, node.endpoint.redis_port) for node in nodes]
        plain = {**options, "socket_timeout": None, "retry": Retry(NoBackoff(), 0)}
        sentinel = Sentinel(addresses, sentinel_kwargs=plain, **plain)
        writers = [
            Writer(comity.Client(*addresses[0], **options), "client"),
            Writer(sentinel.master_for("default"), "sentinel"),
        ]
        try:
            await_writes(writers, 200)
            sick = cluster.wait_leader()
            # The stalled node is the first sentinel, and no timeout helps the Sentinel client.
            sentinel.sentinels = sorted(
                sentinel.sentinels,
                key=lambda each: each.get_connection_kwargs()["port"] != sick.endpoint.redis_port,
            )
            before_mib = resident_mib(sick)
            hang = tmp_path / f"hang-{sick.number}"
            hang.touch()
            until("the alert", lambda: any(each["alert"] == "disk-stalled" for each in alerts), 40)
            stalled_mib = resident_mib(sick)
            await_writes(writers, 500)
            after_mib = resident_mib(sick)
            assert (sick.admin_get("/readyz", 1 if on_loop else 30) or (0,))[0] == (0 if on_loop else 503)
            hang.unlink()
            until("the node recovers", sick.healthy, 40)
            gaps_s = {writer.name: round(writer.longest_gap_s(), 2) for writer in writers}
        finally:
            for writer in writers:
                writer.ended.set()
        print(f"longest gaps: {gaps_s}; memory: {before_mib}, {stalled_mib}, {after_mib} MiB")
        assert max(gaps_s.values()) < MAX_GAP_S
        assert after_mib - stalled_mib < 5, "10 MB were written meanwhile"
        assert after_mib - before_mib < 150
        alert = next(each for each in alerts if each["alert"] == "disk-stalled")
        assert alert["subject"] == f"node {sick.number}"
        assert str(sick.data) in alert["text"]
        for writer in writers:
            writer.join(10)
        assert len(set(cluster.digests().values())) == 1
