"""Client-side caches keep their consistency guarantees while leaders are killed."""

import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.cache import CacheConfig
from redis.retry import Retry
from tests.support.cli_output import output_of

import comity
from comity.chaos.cluster import Cluster
from comity.checkers import Limits, Method, Recording, Status
from comity.checkers.models import MODELS_BY_READ_LEVEL

METHODS = {"get": Method("read"), "set": Method("write", key=0, value=1)}
CLIENTS = 6
EPOCH_S = 2
"""How long a set of keys is used. Rotating the keys keeps each key's history short."""
EPOCH = 2000
"""How many operations use one set of keys, in the near cache test."""
ROUND_S = 20
"""The duration of one checked history."""
ROUND = 100_000
"""The operations in one checked history. Checking writes-follow-reads needs memory quadratic in
this number.
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Each test uses keys of its own, and restarts the nodes that it kills."""
    with Cluster(3) as cluster:
        cluster.start()
        yield cluster


def clients_with_caches(cluster: Cluster, history: Recording, seconds: float) -> int:
    """Run redis-py clients with client-side caching for `seconds`, and return the number of cache hits."""
    ports = [endpoint.redis_port for endpoint in cluster.endpoints]
    until = time.monotonic() + seconds
    hits_by_client = [0] * CLIENTS

    def work(number: int) -> None:
        rng, written = random.Random(number), 0
        while time.monotonic() < until:
            client = redis.Redis(
                port=rng.choice(ports),
                protocol=3,
                cache_config=CacheConfig(),
                retry=Retry(NoBackoff(), 0),
                socket_timeout=8,
                decode_responses=True,
            )
            recorded = history.wrap(client, METHODS)
            try:
                client.ping()
                while time.monotonic() < until:
                    key = f"{until:.0f}-{int(time.monotonic()) // EPOCH_S}-{rng.randrange(3)}"
                    if rng.random() < 0.1:
                        written += 1
                        recorded.set(key, f"{number}.{written}")
                    else:
                        cache = client.get_cache()
                        before = cache.size if cache is not None else 0
                        recorded.get(key)
                        hits_by_client[number] += cache is not None and cache.size == before
                    time.sleep(0.002)
            except redis.RedisError, OSError:
                time.sleep(0.05)

    return run_with_leader_kills(cluster, work, until, hits_by_client)


def run_with_leader_kills(
    cluster: Cluster, work: Callable[[int], None], until: float, hits_by_client: list[int]
) -> int:
    """Run `work` in client threads while repeatedly killing the leader, and return the number of
    cache hits.
    """
    threads = [threading.Thread(target=work, args=(number,)) for number in range(CLIENTS)]
    for thread in threads:
        thread.start()
    while time.monotonic() < until - 4:
        time.sleep(2)
        leader = cluster.wait_leader()
        leader.kill()
        time.sleep(1)
        leader.start()
        cluster.wait_ready()
    for thread in threads:
        thread.join()
    return sum(hits_by_client)


def clients_with_near_caches(cluster: Cluster, history: Recording, operations: range) -> tuple[int, int]:
    """Run `comity.Client` instances with near caches, two threads each, and return (cache hits, leaders
    killed).
    """
    nodes = [endpoint.redis_address for endpoint in cluster.endpoints]
    options: dict[str, Any] = {"level": "session", "near_cache": 100, "decode_responses": True, "call_s": 30}
    clients = [comity.Client(nodes=nodes, **options) for _ in range(CLIENTS // 2)]
    turns, warm, kills = iter(operations), threading.Event(), 0

    def work(number: int) -> None:
        rng, recorded = random.Random(number), history.wrap(clients[number // 2], METHODS)
        for turn in turns:
            key = f"{len(operations)}-{turn // EPOCH}-{rng.randrange(8)}"
            if rng.random() < 0.05:
                recorded.set(key, str(turn))
            else:
                recorded.get(key)
            if turn == operations[EPOCH]:
                warm.set()

    with ThreadPoolExecutor(CLIENTS) as threads:
        working = [threads.submit(work, number) for number in range(CLIENTS)]
        assert warm.wait(60)
        while not kills or wait(working, timeout=2).not_done:
            leader = cluster.wait_leader()
            leader.kill()
            kills += 1
            cluster.wait_leader()
            leader.start()
            cluster.wait_ready()
        for each in working:
            each.result()
    for client in clients:
        client.close()
    return sum(client.near.hits for client in clients if client.near is not None), kills


@pytest.mark.parametrize(
    "operations",
    [pytest.param(10_000, marks=pytest.mark.slow), pytest.param(1_000_000, marks=pytest.mark.soak)],
)
def test_near_cache_keeps_session_guarantees_across_leader_kills(
    cluster: Cluster, tmp_path: Path, operations: int
) -> None:
    path, length = tmp_path / "history.jsonl", min(operations, ROUND)
    check = ["check", str(path), "--type=register"]
    check += [f"--model={model}" for model in MODELS_BY_READ_LEVEL["session"]]
    for first in range(0, operations, length):
        with Recording() as history:
            hits, kills = clients_with_near_caches(cluster, history, range(first, first + length))
        history.save(path)
        print(f"{length:,} operations, {hits:,} reads from memory, {kills} leaders killed")
        output_of(*check)
        assert hits > length / 10


@pytest.mark.parametrize(
    "seconds", [pytest.param(8, marks=pytest.mark.slow), pytest.param(300, marks=pytest.mark.soak)]
)
def test_client_side_cache_stays_sequentially_consistent_across_leader_kills(
    cluster: Cluster, seconds: float
) -> None:
    for _ in range(max(1, int(seconds // ROUND_S))):
        with Recording() as history:
            length = min(seconds, ROUND_S)
            assert clients_with_caches(cluster, history, length) > 20 * length
        analysis = history.analyse("register", models=("sequential",), limits=Limits(time_ns=None))
        assert analysis.models["sequential"] is Status.VALID, analysis.explanation
