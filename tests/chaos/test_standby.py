"""A standby on real processes: the whole primary is killed under cross-shard bank transfers."""

import json
import math
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import redis
from tests.support.cli_output import output_of
from tests.support.waiting import until

from comity.chaos.cluster import Cluster

ACCOUNTS = [f"bank:account{number}" for number in range(20)]
OPENING_BALANCE = 1000


@dataclass
class Transfer:
    """A transaction that moves money, and stores a receipt under a key of its own."""

    receipt: str
    payer: str
    payee: str
    amount: int
    acknowledged_ms: float = math.inf


@contextmanager
def transferring(cluster: Cluster, full_speed: threading.Event | None = None) -> Iterator[list[Transfer]]:
    """Run one client per node until the node dies, and yield the growing history.

    If `full_speed` is given, the clients pause between transfers until it is set.
    """
    history: list[Transfer] = []
    ended = threading.Event()

    def transfer(node: int) -> None:
        rng = random.Random(node)
        with cluster.node(node).client(5.0) as client:
            while not ended.is_set():
                if full_speed:
                    full_speed.wait(0.2)
                each = Transfer(f"receipt{node}.{len(history)}", *rng.sample(ACCOUNTS, 2), rng.randint(1, 9))
                history.append(each)
                try:
                    pipe = client.pipeline().decrby(each.payer, each.amount).incrby(each.payee, each.amount)
                    pipe.set(each.receipt, 1).execute()
                    each.acknowledged_ms = 1000 * time.time()
                except redis.RedisError:
                    ended.wait(0.1)

    threads = [threading.Thread(target=transfer, args=(node.number,)) for node in cluster.nodes]
    for thread in threads:
        thread.start()
    try:
        yield history
    finally:
        ended.set()
        for thread in threads:
            thread.join()


@contextmanager
def running(*words: object) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-m", "comity", *map(str, words)]) as process:
        try:
            yield process
        finally:
            process.kill()


class Bank:
    """A primary with accounts on three shards, the process that backs it up, and an empty standby."""

    def __init__(self, stack: ExitStack, target: Path) -> None:
        self.primary = stack.enter_context(Cluster(3))
        self.primary.start()
        standby = stack.enter_context(Cluster(1))  # Only now are the primary's ports taken.
        standby.start()
        self.is_copied = threading.Event()
        self.target_url = target.as_uri()
        self.primary_url = f"redis://{self.primary.endpoints[0].redis_address}"
        self.standby_url = f"redis://{standby.endpoints[0].redis_address}"
        self.standby: Any = stack.enter_context(standby.node(1).client(10.0))
        client: Any = stack.enter_context(self.primary.node(1).client(10.0))
        self.primary.change("KEYSPACE", "CREATE", "bank", "PARTITION", "hash", "SHARDS", 3)
        client.mset(dict.fromkeys(ACCOUNTS, OPENING_BALANCE))
        self.backup = stack.enter_context(
            running("backup", "run", target, "--url", self.primary_url, "--for-standby")
        )
        until("the backup has begun", (target / "label").exists, 30)

    def wait_until_followed(self) -> None:
        until("the standby has the accounts", lambda: self.standby.exists(*ACCOUNTS), 60)
        self.is_copied.set()
        copied = self.standby.dbsize()
        until("the standby follows", lambda: self.standby.dbsize() > copied + 100, 60)
        now_ms = 1000 * time.time()
        until("the standby vouches for that", lambda: self.standby.info()["standby_as_of_ms"] > now_ms, 60)
        with pytest.raises(redis.ReadOnlyError):
            self.standby.set("early", 1)

    def check(self, history: list[Transfer], as_of_ms: float) -> None:
        """Assert that the standby is open, and has whole transfers, with all those before `as_of_ms`."""
        assert self.standby.set("late", 1)
        balances = dict(zip(ACCOUNTS, map(int, self.standby.mget(ACCOUNTS)), strict=True))
        assert sum(balances.values()) == OPENING_BALANCE * len(ACCOUNTS)
        receipts = {key.decode() for key in self.standby.keys("receipt*")}
        expected = Counter(dict.fromkeys(ACCOUNTS, OPENING_BALANCE))
        for each in history:
            if each.receipt in receipts:
                expected.update({each.payer: -each.amount, each.payee: each.amount})
        assert balances == expected
        promised = {each.receipt for each in history if each.acknowledged_ms < as_of_ms}
        print(f"{len(promised)} transfers were promised, and {len(receipts)} are there")
        assert len(promised) > 50
        assert promised <= receipts


@pytest.fixture
def bank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bank]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with ExitStack() as stack:
        yield Bank(stack, tmp_path / "backup")


@pytest.mark.soak
def test_cluster_does_not_follow_its_own_backup(bank: Bank) -> None:
    words = "import", bank.target_url, "--url", bank.primary_url, "--follow", "--replace-all", "--standby"
    ended = subprocess.run(
        [sys.executable, "-m", "comity", *words], capture_output=True, text=True, timeout=30, check=False
    )
    assert (ended.returncode, "own backup" in ended.stderr) == (2, True)
    with bank.primary.node(1).client(10.0) as client:
        assert client.set("still writable", 1)


@pytest.mark.slow
def test_promoted_standby_has_the_right_total_and_every_transfer_before_its_reported_time(bank: Bank) -> None:
    with running("import", bank.target_url, "--url", bank.standby_url, "--follow", "--standby") as follower:
        with transferring(bank.primary, bank.is_copied) as history:
            bank.wait_until_followed()
            killed_ms = 1000 * time.time()
            bank.backup.kill()
            for node in bank.primary.nodes:
                node.kill()
        as_of_ms = json.loads(output_of("promote", "--url", bank.standby_url, "--json"))["as_of_ms"]
        assert follower.wait(30) == 0
    bank.check(history, as_of_ms)
    print(f"the reported time is {killed_ms - as_of_ms:.0f} ms before the kill")
    assert killed_ms - as_of_ms < 10_000


@pytest.mark.soak
@pytest.mark.parametrize("source", ["backup", "nodes"])
def test_planned_cutover_after_a_killed_follower_loses_no_transfer(source: str, bank: Bank) -> None:
    words = [bank.target_url, "--primary", bank.primary_url] if source == "backup" else [bank.primary_url]
    words += ["--url", bank.standby_url, "--follow", "--standby"]
    with transferring(bank.primary) as history:
        with running("import", *words):
            bank.wait_until_followed()
        with running("import", *words) as follower:
            bank.wait_until_followed()
            result = json.loads(output_of("cutover", "--url", bank.standby_url, "--json"))
            assert follower.wait(30) == 0
    bank.check(history, math.inf)
    print(f"the cutover took {result['pause_s']} s")
