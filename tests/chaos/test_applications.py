"""Unmodified Redis applications run on three nodes and lose nothing when the leader is killed.

The applications are in `examples/applications`. Most need libraries that `make soak` installs.
"""

import os
import runpy
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import redis
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, Node

JOBS = 1000
EXAMPLES = Path(__file__).parents[2] / "examples" / "applications"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(3, directory=tmp_path / "cluster") as cluster:
        cluster.start()
        client = redis.Redis(port=cluster.endpoints[0].redis_port)
        until("the newest format", lambda: client.rpush("ready", 1), retry_on=redis.ResponseError)
        yield cluster


@pytest.fixture
def leader(cluster: Cluster) -> Node:
    """The node to kill. It is chosen once, because an election could make a client's node the leader."""
    return cluster.wait_leader()


@pytest.fixture
def ports(cluster: Cluster, leader: Node) -> list[int]:
    """The Redis ports of the followers."""
    return [node.endpoint.redis_port for node in cluster.nodes if node is not leader]


def kill_soon(leader: Node, after_s: float) -> threading.Timer:
    timer = threading.Timer(after_s, leader.kill)
    timer.start()
    return timer


def all_at_once(count: int, work: Callable[[int], Any]) -> list[Any]:
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(work, range(count)))


@pytest.mark.slow
def test_lock_stays_exclusive_when_leader_is_killed(leader: Node, ports: list[int]) -> None:
    held: list[int] = []
    inside = 0

    def contend(number: int) -> None:
        nonlocal inside
        client = redis.Redis(port=ports[number % 2], socket_timeout=20)
        for _ in range(5):
            with client.lock("lock", timeout=30, sleep=0.01):
                inside += 1
                held.append(inside)
                time.sleep(0.002)
                inside -= 1

    timer = kill_soon(leader, 0.2)
    all_at_once(20, contend)
    timer.join()
    assert held == [1] * 100


def started(command: list[str], port: int, **options: Any) -> subprocess.Popen[bytes]:
    environment = {**os.environ, "REDIS_URL": f"redis://127.0.0.1:{port}/0", "PYTHONPATH": str(EXAMPLES)}
    return subprocess.Popen(command, env=environment, cwd=EXAMPLES, **options)


QUEUES = {
    "rq": ("rq_jobs.py", ["-m", "rq.cli", "worker", "-q", "-w", "rq.worker.SimpleWorker", "-u", "{url}"]),
    "celery": ("celery_jobs.py", ["-m", "celery", "-A", "celery_jobs", "worker", "-c", "4", "-P", "threads"]),
    "huey": ("huey_jobs.py", ["-m", "huey.bin.huey_consumer", "huey_jobs.huey", "-w", "4", "-q"]),
    "dramatiq": ("dramatiq_jobs.py", ["-m", "dramatiq", "dramatiq_jobs", "-p", "1", "-t", "4"]),
}
"""Per library: the script that enqueues jobs, and the worker's arguments."""


@pytest.mark.soak
@pytest.mark.parametrize("library", QUEUES)
def test_job_queue_runs_each_job_once_when_leader_is_killed(
    leader: Node, ports: list[int], library: str
) -> None:
    pytest.importorskip(library)
    producer, words = QUEUES[library]
    workers = [
        started([sys.executable, *[word.format(url=f"redis://127.0.0.1:{port}") for word in words]], port)
        for port in ports
    ]
    try:
        given = started([sys.executable, producer, str(JOBS)], ports[0])
        with redis.Redis(port=ports[0], socket_timeout=20) as client:
            until("the first job has run", lambda: client.exists("visits:0"))
        leader.kill()
        assert given.wait(120) == 0
        assert visits(ports[0], 120) == [1] * JOBS
    finally:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            with suppress(subprocess.TimeoutExpired):
                worker.wait(10)
            worker.kill()
            worker.wait()


@pytest.mark.soak
def test_rq_deletes_100_of_5000_jobs_in_one_pipeline_and_leaves_no_orphan(ports: list[int]) -> None:
    rq = pytest.importorskip("rq")
    client = redis.Redis(port=ports[0], socket_timeout=60)
    queue = rq.Queue(connection=client)
    jobs = queue.enqueue_many([queue.prepare_data("math.sqrt", [number]) for number in range(5000)])
    with client.pipeline() as pipeline:
        for job in jobs[-100:]:
            job.delete(pipeline=pipeline)
        pipeline.execute()
    assert queue.job_ids == [job.id for job in jobs[:-100]]
    assert client.exists(*[job.key for job in jobs]) == 4900


@pytest.mark.soak
def test_bullmq_runs_each_job_once_when_leader_is_killed(
    leader: Node, ports: list[int], tmp_path: Path
) -> None:
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed")
    shutil.copy(EXAMPLES / "bullmq_jobs.mjs", tmp_path)
    subprocess.run(["npm", "install", "--silent", "bullmq", "ioredis"], cwd=tmp_path, check=True, timeout=120)
    port = ports[0]
    timer = kill_soon(leader, 1.0)
    environment = {**os.environ, "REDIS_URL": f"redis://127.0.0.1:{port}/0"}
    subprocess.run(
        ["node", "bullmq_jobs.mjs", str(JOBS)], cwd=tmp_path, env=environment, check=True, timeout=120
    )
    timer.join()
    assert visits(port, 1) == [1] * JOBS


@pytest.mark.soak
def test_langgraph_run_continues_from_its_last_checkpoint_when_leader_is_killed(
    leader: Node, ports: list[int]
) -> None:
    pytest.importorskip("langgraph.checkpoint.redis")
    first, second = ports
    command = [sys.executable, "langgraph_run.py"]
    with started(command, first, stdout=subprocess.PIPE) as run:
        assert [run.stdout.readline() for _ in range(5)][-1] == b"step 5\n"
        leader.kill()
        assert [run.stdout.readline() for _ in range(3)][-1] == b"step 8\n"
        run.kill()
        last_begun = 8 + len(run.stdout.readlines())
    with started(command, second, stdout=subprocess.PIPE) as run:
        *steps, total, checkpoints = run.stdout.read().decode().splitlines()
    numbers = [int(line.removeprefix("step ")) for line in steps]
    assert numbers in (list(range(last_begun, 21)), list(range(last_begun + 1, 21)))
    assert (total, checkpoints) == ("total 2870", "checkpoints 22")


def visits(port: int, timeout_s: float) -> list[int]:
    """Wait until every job has run or the timeout passes, and return how often each ran."""
    client: Any = redis.Redis(port=port, socket_timeout=20)

    def counts() -> list[int]:
        return [int(count or 0) for count in client.mget([f"visits:{page}" for page in range(JOBS)])]

    with suppress(AssertionError):  # The caller reports which jobs are missing.
        until("every job has run", lambda: all(counts()), timeout_s, pause_s=0.2)
    return counts()


@pytest.mark.soak
def test_django_cache_and_sessions_survive_leader_kill(
    leader: Node, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("django_redis")
    monkeypatch.setenv("REDIS_URL", f"redis://127.0.0.1:{ports[0]}/0")
    example = runpy.run_path(str(EXAMPLES / "django_cache.py"))
    import_module("django.conf").settings.configure(
        **{name: value for name, value in example.items() if name.isupper()}
    )
    import_module("django").setup()
    session_store = import_module("django.contrib.sessions.backends.cache").SessionStore
    cache = import_module("django.core.cache").cache
    cache.set("hits", 0, timeout=None)
    timer = kill_soon(leader, 0.5)

    def visit(number: int) -> str:
        session = session_store()
        for _ in range(50):
            cache.incr("hits")
            session["who"] = number
            session.save()
            assert session_store(session.session_key)["who"] == number
        return str(session.session_key)

    keys = all_at_once(20, visit)
    timer.join()
    assert cache.get("hits") == 1000
    assert [session_store(key)["who"] for key in keys] == list(range(20))


@pytest.mark.soak
def test_flask_rate_limit_stays_exact_when_leader_is_killed(
    leader: Node, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("flask_limiter")
    monkeypatch.setenv("REDIS_URL", f"redis://127.0.0.1:{ports[0]}/0")
    app = runpy.run_path(str(EXAMPLES / "flask_limits.py"))["app"]
    timer = kill_soon(leader, 0.2)

    def ask(_: int) -> list[int]:
        client = app.test_client()
        return [client.get("/").status_code for _ in range(20)]

    codes = [code for some in all_at_once(10, ask) for code in some]
    timer.join()
    assert codes.count(200) == 100
    assert codes.count(429) == 100
