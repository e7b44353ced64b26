"""Backup to an S3 server and recovery on real processes. Restored data is checked against the write
history.
"""

import json
import logging
import math
import random
import shutil
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import redis
from tests.support.backup_commands import run_command
from tests.support.waiting import until

import comity
from comity.backup.archive import Archive
from comity.backup.errors import format_time
from comity.backup.format import WHOLE, Pack, PackName
from comity.backup.housekeeping import Housekeeper
from comity.backup.targets import target_at
from comity.chaos.cluster import Cluster
from comity.ops.stopwatch import Stopwatch

TARGET_URL = "s3://backups/cluster"


class Server:
    """A moto S3 server that can be made full, slow or unreachable."""

    def __init__(self) -> None:
        self._app = pytest.importorskip("moto.moto_server.werkzeug_app").create_backend_app("s3")
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self.fault, self.port = "", 0
        self._listen()
        self.url = f"http://127.0.0.1:{self.port}"
        urllib.request.urlopen(urllib.request.Request(f"{self.url}/backups", method="PUT")).close()

    def _listen(self) -> None:
        self._server = pytest.importorskip("werkzeug.serving").make_server(
            "127.0.0.1", self.port, self._answer, True
        )
        self.port = self._server.server_port
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def _answer(self, request: Any, begin: Any) -> Any:
        if self.fault == "full":
            begin("507 Insufficient Storage", [])
            return [b""]
        time.sleep(20 * (self.fault == "slow"))
        return self._app(request, begin)

    def set_fault(self, fault: str) -> None:
        if fault == "gone":
            self._server.shutdown()
        elif self.fault == "gone":
            self._listen()
        self.fault = fault


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    server = Server()
    for name, value in {"ENDPOINT_URL": server.url, "ACCESS_KEY_ID": "a", "SECRET_ACCESS_KEY": "b"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    yield server
    target_at(TARGET_URL).delete(list(target_at(TARGET_URL).sizes()))
    server.set_fault("gone")


def test_compaction_in_s3_keeps_every_segment_for_a_reader_that_listed_earlier(server: Server) -> None:
    writer, reader = Archive(target_at(TARGET_URL)), Archive(target_at(TARGET_URL))
    packs = {PackName("a", number, 1, number, WHOLE): Pack(number, [], None) for number in (1, 2, 3)}
    for name, pack in packs.items():
        writer.target.put(str(name), writer.encode(str(name), pack))
    listing = reader.list_packs()
    Housekeeper(writer, "b", 1, pytest.fail).compact()
    assert len(writer.target.sizes()) == 1
    assert {name: reader.read_pack(name) for name in listing} == packs
    assert reader.list_packs() == listing


@dataclass
class Write:
    """One write to keys that no other write touches. If `counter` is set, a transaction also increments that
    key.
    """

    keys: list[str]
    counter: str
    began_ms: float
    acknowledged_ms: float = math.inf


def now_ms() -> float:
    return 1000 * time.time()


@contextmanager
def writing(cluster: Cluster, pause_s: float, transactions: float = 0.5) -> Iterator[list[Write]]:
    """Run one writing client per node in the background, and yield the growing history."""
    history: list[Write] = []
    ended = threading.Event()

    def write(node: int) -> None:
        rng, client = random.Random(node), cluster.node(node).client(2.0)
        while not ended.wait(pause_s):
            several = rng.random() < transactions
            keys = [f"{name}:{node}.{len(history)}" for name in rng.sample(("a", "b", "plain"), 1 + several)]
            history.append(each := Write(keys, f"a:count{node}" * several, now_ms()))
            try:
                with client.pipeline(transaction=several) as pipe:
                    for key in keys:
                        pipe.set(key, key)
                    if several:
                        pipe.incr(each.counter)
                    pipe.execute()
                each.acknowledged_ms = now_ms()
            except redis.RedisError:
                ended.wait(0.1)

    threads = [threading.Thread(target=write, args=(node.number,)) for node in cluster.nodes]
    for thread in threads:
        thread.start()
    try:
        yield history
    finally:
        ended.set()
        for thread in threads:
            thread.join()


def call(cluster: Cluster, words: str, node: int = 1) -> Any:
    client: Any = cluster.node(node).client(10.0)
    with client:
        return client.execute_command(*words.split())


@contextmanager
def backed_up(spool: Path, *options: str) -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "CREATE", "a", "PARTITION", "hash", "SHARDS", "3")
        cluster.change("KEYSPACE", "CREATE", "b", "REPLICATION", "chain")
        url = ("--url", ",".join(endpoint.redis_address for endpoint in cluster.endpoints))
        run_command("backup", "start", TARGET_URL, *url, "--spool", spool, *options)
        try:
            yield cluster
        finally:
            run_command("backup", "stop", *url)


def restore_and_check(at_ms: int, history: list[Write], data: Path) -> dict[str, Any]:
    """Restore to `at_ms`, assert that the data is a consistent point-in-time cut of the history, and return
    the command's JSON output.
    """
    report: dict[str, Any] = json.loads(
        run_command("restore", TARGET_URL, "--at", format_time(at_ms), "--data", data, "--json")
    )
    with comity.open(str(data / "node-1")) as store:
        keys = store.execute("KEYS", "*")
        values = store.execute_many([("GET", key) for key in keys])
    shutil.rmtree(data)
    found = {key.decode(): value.decode() for key, value in zip(keys, values, strict=True)}
    there = [write for write in history if write.keys[0] in found]
    counted = Counter(write.counter for write in there if write.counter)
    assert found == {key: key for write in there for key in write.keys} | {
        key: str(n) for key, n in counted.items()
    }
    after_ms = max([report["since_ms"], *(write.began_ms for write in there)])
    before_ms = min(
        [report["cut_ms"], *(write.acknowledged_ms for write in history if write.keys[0] not in found)]
    )
    assert after_ms <= before_ms, "the restored writes match no single point in time"
    return report


def recovery_points(since_ms: float) -> list[int]:
    return [
        name.at_ms
        for name in Archive(target_at(TARGET_URL)).list_packs()
        if name.kind == WHOLE and name.at_ms > since_ms
    ]


@pytest.mark.soak
def test_random_recovery_points_under_faults_match_history(server: Server, tmp_path: Path) -> None:
    rng = random.Random(1)
    with backed_up(tmp_path, "--snapshot-every", "25s") as cluster, writing(cluster, 0.005) as history:
        for turn in range(16):
            change = (
                f"a SHARDS {2 + turn // 2 % 3 * 2}"
                if turn % 2
                else f"b REPLICATION {('raft', 'chain')[turn // 2 % 2]}"
            )
            with suppress(redis.RedisError):
                call(cluster, f"KEYSPACE ALTER {change}")
            victim = rng.choice(cluster.nodes)
            rng.choice((victim.kill, victim.kill, victim.pause))()
            time.sleep(rng.uniform(0.2, 2.0))
            cluster.restore()
            cluster.wait_ready()
            time.sleep(rng.uniform(1.0, 3.0))
    times = recovery_points(history[0].began_ms)
    reports = [restore_and_check(at_ms, history, tmp_path / "new") for at_ms in rng.sample(times, 20)]
    moving, open_ = (sum(bool(report[what]) for report in reports) for what in ("moves", "undecided"))
    either = sum(bool(report["moves"] or report["undecided"]) for report in reports)
    print(
        f"{len(history):,} writes, {len(times)} moments, at most {max(b - a for a, b in pairwise(times))} "
        f"ms apart"
    )
    print(f"20 restored: {moving} during a move, {open_} between votes and outcome, {either} during either")
    assert either >= 10


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["full", "slow", "gone"])
def test_ten_minute_target_outage_alerts_and_loses_nothing(
    fault: str, server: Server, tmp_path: Path
) -> None:
    def alerted() -> bool:
        time.sleep(0.5)
        return any(
            each["name"] == "backup-old cluster"
            for each in json.loads(call(cluster, "COMITY.CLUSTER"))["alerts"]
        )

    with backed_up(tmp_path) as cluster, writing(cluster, 0.5) as history:
        server.set_fault(fault)
        began_ms = now_ms()
        until("the alert", alerted, 60)
        alert_s = (now_ms() - began_ms) / 1000
        time.sleep(600 - alert_s)
        server.set_fault("")
        until("the alert is over", lambda: not alerted(), 180)
    assert all(write.acknowledged_ms < math.inf for write in history)
    times = recovery_points(began_ms)
    apart_ms = max(b - a for a, b in pairwise([began_ms, *times]) if a < history[-1].began_ms)
    for at_ms in (times[len(times) // 2], times[-1]):
        report = restore_and_check(at_ms, history, tmp_path / "new")
    print(
        f"{fault}: alert after {alert_s:.0f} s; {len(times)} moments, at most {apart_ms:.0f} ms apart; "
        f"{report['keys']}"
    )
    assert sum(report["keys"].values()) == sum(len(write.keys) for write in history) + len(cluster.nodes)
    assert apart_ms < 5000


@pytest.mark.soak
def test_recover_predicts_exactly_which_writes_are_lost() -> None:
    with Cluster(3) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "CREATE", "a")
        cluster.change("KEYSPACE", "CREATE", "b", "REPLICAS", "2", "NODES", "2,3")
        survivor = cluster.node(1)
        with writing(cluster, 0.0, transactions=0.0) as history:
            time.sleep(10)
            survivor.kill()  # The survivor misses every write acknowledged from now on.
            time.sleep(3)
            for node in cluster.nodes[1:]:
                node.kill()
                shutil.rmtree(node.data)
        watch = Stopwatch()
        predicted = json.loads(run_command("recover", "--data", survivor.data, "--json", code=1))["groups"]
        assert (
            json.loads(run_command("recover", "--data", survivor.data, "--yes", "--json"))["groups"]
            == predicted
        )
        survivor.start()
        cluster.wait_ready(nodes=[survivor])
        call(cluster, "SET back 1")
        took_s = watch.elapsed_s()
        found = {key.decode() for key in call(cluster, "KEYS *")}
    ends_ms = {each["name"].replace("default", "plain"): each["stamp_ms"] for each in predicted}
    assert [each["name"] for each in predicted if each["lost"].startswith("ALL")] == ["b"]
    lost = [write for write in history if write.acknowledged_ms < math.inf and write.keys[0] not in found]
    kept = [write for write in history if write.keys[0] in found]
    assert all(write.acknowledged_ms >= ends_ms[write.keys[0].partition(":")[0]] for write in lost)
    assert all(write.began_ms < ends_ms[write.keys[0].partition(":")[0]] + 1 for write in kept)
    assert {write.keys[0].partition(":")[0] for write in lost} == {"a", "b", "plain"}
    print(
        f"serves again after {took_s:.1f} s; {len(kept):,} writes kept, {len(lost):,} lost, each as foretold"
    )
    assert took_s < 120
