"""Celery, RQ and BullMQ, with their default settings, use database 1 through a gateway to five nodes.

Jobs flow during each fault, and record their runs in files.
"""

import re
import shutil
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing

import pytest
import redis
from tests.support.frameworks import INSTALLED, PROGRAMS, install_once
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, Node, serve_command
from comity.chaos.network import Loopback
from comity.ops.processes import ServerProcess

MEMBERS = 5
LIBRARIES = ("celery", "rq", "bullmq")
COMPLAINT = re.compile(r"Traceback|Error|ERROR|CRITICAL|WARNING|Could not connect")
PATIENCE_S = 120


@pytest.fixture(scope="module")
def packages():
    if shutil.which("npm") is None:
        pytest.skip("needs `apt-get install npm`")
    python, node = INSTALLED / "celery", INSTALLED / "bullmq"
    install_once(
        python, sys.executable, "-m", "pip", "install", "--quiet", "--target", python, "celery[redis]"
    )
    install_once(node, "npm", "install", "--prefix", node, "bullmq", "ioredis")
    return python, node


@pytest.fixture
def cluster(tmp_path):
    with Cluster(MEMBERS, network=Loopback(range(1, MEMBERS + 2)), directory=tmp_path / "cluster") as cluster:
        cluster.start(PATIENCE_S)
        yield cluster


@pytest.fixture
def gateway(cluster):
    endpoint, data = cluster.network.endpoint(MEMBERS + 1), cluster.directory / "gateway"
    command = [*serve_command(endpoint, cluster.endpoints, data, "rocksdb"), "--gateway"]
    node = Node(endpoint, command, data.with_suffix(".log"), data, cluster.login)
    with ExitStack() as stack:
        stack.callback(node.kill)
        node.start()
        client = stack.enter_context(redis.Redis(port=endpoint.redis_port, db=1))
        until("database 1", lambda: client.set("ready", 1), PATIENCE_S, retry_on=redis.RedisError)
        yield node


class JobQueues:
    """A worker and a producer for each library."""

    def __init__(self, directory, url, python_packages, node_packages):
        self.directory = directory
        script = shutil.copy(PROGRAMS / "steady_jobs.mjs", node_packages)
        environment = {"REDIS_URL": url, "PYTHONPATH": f"{PROGRAMS}:{python_packages}"}

        def process(name, *command):
            return ServerProcess(name, command, directory / f"{name}.log", directory, environment=environment)

        produce = (sys.executable, "-c", "import steady_jobs, sys; steady_jobs.produce(sys.argv[1])")
        self.workers = [
            process("celery-worker", sys.executable, "-m", "celery", "-A", "steady_jobs", "worker"),
            process("rq-worker", sys.executable, "-m", "rq.cli", "worker", "-u", url),
            process("bullmq-worker", "node", script, "work"),
        ]
        self.producers = [
            process("celery-producer", *produce, "celery"),
            process("rq-producer", *produce, "rq"),
            process("bullmq-producer", "node", script, "produce"),
        ]
        for library in LIBRARIES:
            (directory / f"{library}.sent").touch()
            (directory / f"{library}.ran").touch()
        for worker in self.workers:
            worker.start()

    def jobs(self, state):
        files = {library: self.directory / f"{library}.{state}" for library in LIBRARIES}
        return Counter((library, job) for library, file in files.items() for job in file.read_text().split())

    def wait(self, what, condition):
        def holds():
            for worker in self.workers:
                worker.expect_running()
            for producer in self.producers:
                assert not producer.exit_code, producer.tail()
            return condition()

        until(what, holds, PATIENCE_S, pause_s=0.2)

    def start_producers(self):
        (self.directory / "stop").unlink(missing_ok=True)
        for producer in self.producers:
            producer.start()

    def run_more(self, count):
        before = self.jobs("ran")

        def have_run():
            new = Counter(library for library, _ in self.jobs("ran") - before)
            return all(new[library] >= count for library in LIBRARIES)

        self.wait(f"{count} more jobs of each library", have_run)

    def drain(self):
        (self.directory / "stop").touch()
        self.wait("the producers end", lambda: all(each.exit_code == 0 for each in self.producers))
        self.wait("every job has run", lambda: self.jobs("ran") >= self.jobs("sent"))

    def complaints(self):
        logs = {each.name: each.log.read_text() for each in (*self.workers, *self.producers)}
        return {
            name: text[found.start() :][:3000]
            for name, text in logs.items()
            if (found := COMPLAINT.search(text))
        }

    def close(self):
        for process in (*self.workers, *self.producers):
            process.terminate()
        for process in (*self.workers, *self.producers):
            process.wait_or_kill(15)


@pytest.fixture
def queues(packages, gateway, tmp_path):
    with closing(JobQueues(tmp_path, f"redis://{gateway.endpoint.redis_address}/1", *packages)) as queues:
        yield queues


def shard_leaders(cluster):
    """Return the leader of each group of database 1, as the members report it."""
    groups = (each for node in cluster.nodes for each in (node.status() or {}).get("groups", {}).items())
    return {name: group.get("leader") for name, group in groups if name.startswith(":db1")}


def busiest_leader(cluster):
    leaders = until("a leader", lambda: Counter(filter(None, shard_leaders(cluster).values())))
    return cluster.node(leaders.most_common(1)[0][0])


@pytest.mark.parametrize(
    ("jobs", "restarts", "outage_s"),
    [pytest.param(3, 1, 8, id="short"), pytest.param(10, MEMBERS, 20, id="full", marks=pytest.mark.soak)],
)
def test_each_job_runs_once_and_no_library_sees_an_error(queues, cluster, gateway, jobs, restarts, outage_s):
    def bring_back(node):
        node.resume()
        node.start()
        cluster.wait_ready(PATIENCE_S)
        queues.run_more(jobs)

    queues.start_producers()
    queues.run_more(jobs)

    (first_shard,) = until("the first shard", lambda: shard_leaders(cluster))
    with gateway.client(PATIENCE_S) as operator:
        operator.execute_command("KEYSPACE", "ALTER", ":db1", "SHARDS", 4)
    queues.wait("four shards", lambda: len(now := shard_leaders(cluster)) == 4 and first_shard not in now)
    queues.run_more(jobs)

    for fail in (Node.kill, Node.pause):
        fail(leader := busiest_leader(cluster))
        queues.run_more(jobs)
        bring_back(leader)

    leader = busiest_leader(cluster)
    for node in sorted(cluster.nodes, key=lambda node: node is not leader)[:restarts]:
        assert node.stop() == 0
        bring_back(node)

    queues.drain()
    assert queues.jobs("ran") == queues.jobs("sent")
    assert queues.complaints() == {}

    with gateway.client(PATIENCE_S) as operator:
        operator.config_set("comity-outage", "wait")
    for node in cluster.nodes[: MEMBERS // 2 + 1]:
        node.pause()
    time.sleep(outage_s)
    cluster.restore_paused()
    cluster.wait_ready(PATIENCE_S)
    queues.start_producers()
    queues.run_more(jobs)
    queues.drain()
    assert queues.jobs("ran") == queues.jobs("sent")
