"""A running job queue moves from Valkey to comity and back, although the importer is killed each time."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
import redis
from tests.support.import_sources import source_server
from tests.support.waiting import until

from comity.chaos.cluster import Cluster

VALKEY = shutil.which("valkey-server")
COMITY = (sys.executable, "-m", "comity")
WORKER = (sys.executable, "-m", "rq.cli", "worker", "-q", "-w", "rq.SimpleWorker", "-u")


@contextmanager
def running(*command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def following(source, destination):
    with running(
        *COMITY, "import", source, "--url", *destination, "--follow", "--json", stdout=subprocess.PIPE
    ) as importer:
        assert any(json.loads(line)["phase"] == "following" for line in importer.stdout)
        yield importer


class Jobs:
    """Each run of a job leaves a directory that is named after it, outside both stores."""

    def __init__(self, rq, directory):
        self._rq, self._directory, self.accepted = rq, directory, 0

    def queue(self, url):
        return self._rq.Queue(connection=redis.Redis.from_url(url, retry=None))

    def enqueue_until_blocked(self, url):
        queue = self.queue(url)
        while True:
            queue.enqueue("tempfile.mkdtemp", prefix=f"{self.accepted}-", dir=str(self._directory))
            self.accepted += 1
            time.sleep(0.02 if len(queue) < 20 else 0.5)

    @contextmanager
    def working(self, url):
        """Run a worker, and stop it between two jobs."""
        client = self.queue(url).connection
        with running(*WORKER, url) as process:
            yield
            self._rq.suspension.suspend(client)
            (worker,) = (each for each in self._rq.Worker.all(client) if each.pid == process.pid)
            until("the worker rests", lambda: client.hget(worker.key, "state") == b"suspended")
        self._rq.suspension.resume(client)

    def runs(self):
        return Counter(int(name.partition("-")[0]) for name in os.listdir(self._directory))

    def wait_for_runs(self, count):
        goal = self.runs().total() + count
        until("jobs run", lambda: self.runs().total() >= goal)


def move(jobs, producers, source, destination, *options):
    """The producer writes until the block stops it. The worker stops just before, and leaves a backlog."""
    producer = producers.submit(jobs.enqueue_until_blocked, source)
    until("jobs wait", lambda: len(jobs.queue(source)) >= 10)
    with ExitStack() as importers:
        with following(source, [destination, *options]):
            assert len(jobs.queue(destination)) >= 10
        with jobs.working(source):
            jobs.wait_for_runs(10)  # These must leave the destination's queue, although the importer is dead.
            importer = importers.enter_context(following(source, [destination]))
            jobs.wait_for_runs(10)
        until("jobs wait", lambda: len(jobs.queue(source)) >= 10)
        subprocess.run([*COMITY, "cutover"], check=True, timeout=60)
        assert importer.wait(30) == 0
    assert re.search("(?i)replicas|read.?only|blocked", str(producer.exception(30)))


@pytest.mark.soak
@pytest.mark.skipif(VALKEY is None, reason="valkey-server is not installed")
def test_job_queue_moves_to_comity_and_back_and_runs_each_job_once(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (runs := tmp_path / "runs").mkdir()
    jobs = Jobs(pytest.importorskip("rq"), runs)
    with (
        ThreadPoolExecutor(1) as producers,
        source_server(VALKEY, "repl-diskless-sync-delay 0") as port,
        Cluster(3, directory=tmp_path / "cluster") as cluster,
    ):
        cluster.start()
        valkey, comity = (f"redis://127.0.0.1:{each}" for each in (port, cluster.endpoints[0].redis_port))
        move(jobs, producers, valkey, comity)
        subprocess.run([*COMITY, "cutover", "--lift", valkey], check=True, timeout=60)
        move(jobs, producers, comity, valkey, "--replace-all")
        queue = jobs.queue(valkey)
        with running(*WORKER, valkey):
            until("all jobs have finished", lambda: queue.finished_job_registry.count >= jobs.accepted)
        assert jobs.runs() == Counter(range(jobs.accepted))
        assert (len(queue), queue.failed_job_registry.count) == (0, 0)
