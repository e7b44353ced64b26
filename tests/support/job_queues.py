"""Runs the producers and workers of real job queues, and follows their jobs."""

import re
import shutil
import sys
from collections import Counter

import pytest
from tests.support.frameworks import INSTALLED, PROGRAMS, install_once
from tests.support.waiting import until

from comity.chaos.cluster import Node, serve_command
from comity.ops.processes import ServerProcess

COMPLAINT = re.compile(r"Traceback|Error|ERROR|CRITICAL|WARNING|Could not connect")
PATIENCE_S = 120
PYTHON_LIBRARIES = {
    "celery": (
        "steady_celery",
        "celery[redis] --no-compile",
        "celery -A steady_celery worker -n worker{number}",
    ),
    "rq": ("steady_rq", "", "rq.cli worker -c steady_rq"),
    "dramatiq": ("steady_other_jobs", "dramatiq huey", "dramatiq steady_other_jobs"),
    "huey": ("steady_other_jobs", "dramatiq huey", "huey.bin.huey_consumer steady_other_jobs.huey"),
    "django": ("steady_cache", "django --no-compile", ""),
}
"""Per library: its module in `PROGRAMS`, pip's arguments, and the worker's module with its arguments."""


def python_path(library):
    """Install what a library's program needs, and return its PYTHONPATH."""
    module, requirements, _ = PYTHON_LIBRARIES[library]
    if not requirements:
        return str(PROGRAMS)
    folder = INSTALLED / module
    pip = (sys.executable, "-m", "pip", "install", "--quiet", "--target", folder)
    install_once(folder, *pip, *requirements.split())
    return f"{PROGRAMS}:{folder}"


def bullmq_folder():
    if shutil.which("npm") is None:
        pytest.skip("needs `apt-get install npm`")
    folder = INSTALLED / "bullmq"
    install_once(folder, "npm", "install", "--prefix", folder, "bullmq", "ioredis")
    return folder


def gateway_to(cluster):
    """Return a gateway that has not been started. The cluster's network needs a spare endpoint for it."""
    endpoint, data = cluster.network.endpoint(len(cluster.nodes) + 1), cluster.directory / "gateway"
    command = serve_command(endpoint, cluster.endpoints, data, "rocksdb")
    command += ["--gateway", "--with-database-0"]
    return Node(endpoint, command, data.with_suffix(".log"), data, cluster.login)


class JobQueues:
    """For each library, a producer or a worker for each of the URLs. See `steady_flow.py`."""

    settings = "default"

    def __init__(self, directory, libraries, producer_urls, worker_urls, backlog=0, job_s=0, pause_s=None):
        """`job_s` is the duration of every job, or a tuple of durations."""
        self.directory, self.libraries = directory, libraries
        self._environment = {
            "SETTINGS": self.settings,
            "BACKLOG": str(backlog),
            "JOB_S": " ".join(map(str, job_s)) if isinstance(job_s, tuple) else str(job_s),
            "PAUSE_S": str(pause_s or (0.05 if backlog else 0.3)),
        }
        self.workers, self.producers = [], []
        for library in libraries:
            for state in ("sent", "ran", "refused"):
                (directory / f"{library}.{state}").touch()
            self._add(library, producer_urls, worker_urls)
        for worker in self.workers:
            worker.start()

    def _add(self, library, producer_urls, worker_urls):
        if library == "bullmq":
            # Tests that run side by side must not write the same file.
            (self.directory / "node_modules").symlink_to(bullmq_folder() / "node_modules")
            script = shutil.copy(PROGRAMS / "steady_jobs.mjs", self.directory)
            producer, worker = ["node", script, "produce"], ["node", script, "work"]
        elif library == "sidekiq":
            if shutil.which("sidekiq") is None:
                pytest.skip("needs `apt-get install ruby-sidekiq`")
            script = PROGRAMS / "steady_sidekiq.rb"
            producer, worker = ["ruby", script], ["sidekiq", "-r", script]
        else:
            module, _, words = PYTHON_LIBRARIES[library]
            producer = [sys.executable, "-c", f"import {module}; {module}.produce('{library}')"]
            worker = words and [sys.executable, "-m", *words.split()]
        for number, url in enumerate(producer_urls):
            self.producers.append(self.process(library, f"producer{number}", url, producer))
        for number, url in enumerate(worker_urls if worker else ()):
            command = [str(word).format(number=number) for word in worker]
            self.workers.append(self.process(library, f"worker{number}", url, command))

    def process(self, library, role, url, command):
        name = f"{library}-{role}"
        environment = {"NAME": name, "REDIS_URL": url, **self._environment}
        if library in PYTHON_LIBRARIES:
            environment["PYTHONPATH"] = python_path(library)
        log = self.directory / f"{name}.log"
        return ServerProcess(name, command, log, self.directory, environment=environment, log_command=False)

    def jobs(self, state):
        files = {library: self.directory / f"{library}.{state}" for library in self.libraries}
        return Counter((library, job) for library, file in files.items() for job in file.read_text().split())

    def check_worker(self, worker):
        worker.expect_running()

    def check_processes(self):
        for worker in self.workers:
            self.check_worker(worker)
        for producer in self.producers:
            assert not producer.exit_code, producer.tail()

    def wait(self, what, condition):
        def holds():
            self.check_processes()
            return condition()

        try:
            return until(what, holds, PATIENCE_S, pause_s=0.2)
        except AssertionError as error:
            error.add_note(f"not run: {list(self.jobs('sent') - self.jobs('ran'))}\n{self.complaints()}")
            raise

    def wait_healthy(self, nodes):
        for node in nodes:
            self.wait(f"{node.name} is healthy", lambda node=node: node.expect_running() or node.healthy())

    def pause_only(self, libraries):
        for library in self.libraries:
            file = self.directory / f"{library}.pause"
            if library in libraries:
                file.touch()
            else:
                file.unlink(missing_ok=True)

    def start_producers(self):
        self.pause_only(())
        for producer in self.producers:
            producer.start()

    def run_more(self, count):
        """A library that is done waits for the others, to save CPU time. On return, all are sending again."""
        before = self.jobs("ran")

        def have_run():
            new = Counter(library for library, _ in self.jobs("ran") - before)
            self.pause_only(done := [library for library in self.libraries if new[library] >= count])
            return len(done) == len(self.libraries)

        self.wait(f"{count} more jobs of each library", have_run)
        sent = self.jobs("sent")
        self.pause_only(())
        self.wait("new jobs", lambda: {each for each, _ in self.jobs("sent") - sent} == set(self.libraries))

    def pause_producers(self):
        confirmations = [self.directory / f"{each.name}.paused" for each in self.producers]
        for file in confirmations:
            file.unlink(missing_ok=True)
        self.pause_only(self.libraries)
        self.wait("the producers pause", lambda: all(file.exists() for file in confirmations))

    def drain(self):
        self.pause_producers()
        self.wait("every job has run", lambda: self.jobs("ran") >= self.jobs("sent"))

    def complaints(self):
        logs = {each.name: each.log.read_text() for each in (*self.workers, *self.producers) if each.starts}
        return {
            name: text[found.start() :][:3000]
            for name, text in logs.items()
            if (found := COMPLAINT.search(text))
        }

    def terminate(self):
        for process in (*self.workers, *self.producers):
            if process.should_run:  # A second signal would make a worker abandon its children.
                process.terminate()

    def close(self):
        self.terminate()
        for process in (*self.workers, *self.producers):
            process.wait_or_kill(15)


class SupervisedQueues(JobQueues):
    """Restarts a worker that exits, as systemd would, so that the test can count the exits."""

    def check_worker(self, worker):
        worker.start()

    def exits(self, library):
        return sum(worker.starts - 1 for worker in self.workers if worker.name.startswith(library))
