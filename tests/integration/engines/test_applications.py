"""Unmodified applications use database 1, which a real PostgreSQL stores, while a node and PostgreSQL fail.

The producers use node 1, which is killed. The workers use the others.
"""

import json
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import redis
from tests.support.job_queues import PATIENCE_S, JobQueues
from tests.support.pgbouncer import pgbouncer
from tests.support.waiting import until

from comity.chaos.cluster import Cluster

pytestmark = pytest.mark.stable_leader

MAIN_LIBRARIES = ("celery", "rq", "bullmq", "django")
ALL_LIBRARIES = (*MAIN_LIBRARIES, "dramatiq", "huey")
BACKLOG = 8


@pytest.fixture(scope="module", params=["pgbouncer", pytest.param("direct", marks=pytest.mark.soak)])
def cluster(request, postgresql):
    with ExitStack() as stack:
        url = stack.enter_context(pgbouncer(postgresql)) if request.param == "pgbouncer" else postgresql.url
        cluster = stack.enter_context(Cluster(3))
        cluster.start(PATIENCE_S)
        cluster.change("KEYSPACE", "ALTER", ":db1", "REPLICATION", "engine", "URL", url, timeout_s=PATIENCE_S)
        yield cluster


@pytest.fixture
def urls(cluster):
    return [f"redis://{node.endpoint.redis_address}/1" for node in cluster.nodes]


def test_pipelines_and_locks_of_redis_py_count_exactly_at_three_nodes(urls, postgresql):
    def add_one(pipeline):
        count = int(pipeline.get("watched") or 0)
        pipeline.multi()
        pipeline.set("watched", count + 1)

    def count(url):
        with redis.Redis.from_url(url, socket_timeout=PATIENCE_S) as client:
            for _ in range(5):
                with client.lock("lock", timeout=PATIENCE_S, sleep=0.01):
                    client.set("locked", int(client.get("locked") or 0) + 1)
                first, second = client.pipeline().incr("first").incr("second").execute()
                assert first == second
                client.transaction(add_one, "watched")

    with ThreadPoolExecutor(len(urls)) as pool:
        list(pool.map(count, urls))
    with redis.Redis.from_url(urls[0], socket_timeout=PATIENCE_S) as client:
        assert client.mget("locked", "first", "watched") == [b"15"] * 3
    assert postgresql.sql("SELECT 1 FROM comity_rows WHERE position('watched' IN place) > 0")


def restart(postgresql, shutdown, down_s=0):
    """Stop PostgreSQL with SIGQUIT (an immediate shutdown) or SIGINT (a clean one), and start it again."""
    os.kill(postgresql.primary.pid, shutdown)
    until("PostgreSQL stops", lambda: not postgresql.primary.running)
    time.sleep(down_s)
    postgresql.primary.start()
    postgresql.wait_ready()


def check_cache(queues, url):
    command = [sys.executable, "-c", "import steady_cache; steady_cache.check()"]
    checker = queues.process("django", "checker", url, command)
    checker.start()
    checker.wait_or_kill(PATIENCE_S)
    assert checker.exit_code == 0, checker.tail()
    assert json.loads(checker.output()) == {"lost": [], "counter_never_fell": True, "left": {}}


@pytest.mark.parametrize(
    ("libraries", "worker_nodes", "outage", "rounds"),
    [
        pytest.param(("bullmq", "django"), 1, "wait", [(signal.SIGQUIT, 0)], id="sample"),
        pytest.param(MAIN_LIBRARIES, 1, "wait", [(signal.SIGQUIT, 0)], id="short", marks=pytest.mark.soak),
        pytest.param(
            ALL_LIBRARIES,
            2,
            "error",
            [(signal.SIGQUIT, 0), (signal.SIGINT, 0), (signal.SIGQUIT, 0)],
            id="default-settings",
            marks=pytest.mark.soak,
        ),
        pytest.param(
            MAIN_LIBRARIES, 2, "wait", [(signal.SIGQUIT, 8)], id="long-outage", marks=pytest.mark.soak
        ),
    ],
)
def test_no_acknowledged_job_or_cache_write_is_lost(
    cluster, postgresql, urls, tmp_path, libraries, worker_nodes, outage, rounds
):
    """Without `comity-outage wait`, workers exit if PostgreSQL is away for 5 s, as on a busy machine."""
    cluster.change("CONFIG", "SET", "comity-outage", outage)
    node, worker_urls = cluster.node(1), urls[1 : 1 + worker_nodes]
    with closing(JobQueues(tmp_path, libraries, urls[:1], worker_urls, BACKLOG, job_s=0.1)) as queues:
        queues.start_producers()
        queues.run_more(3)
        for shutdown, down_s in rounds:
            node.kill()
            restart(postgresql, shutdown, down_s)
            node.start()
            queues.run_more(BACKLOG + 4)
        queues.drain()
    cluster.settle(PATIENCE_S)
    check_cache(queues, urls[2])
