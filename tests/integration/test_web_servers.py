"""The manual's applications run under gunicorn and uvicorn, and lose no call when workers come and go."""

import http.client
import json
import os
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from tests.support.waiting import until

import comity
from comity.blocks import Election
from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports

PAGE = Path(__file__).parents[2] / "docs/library/web-servers.md"
TIMEOUT_S = 90


class Site:
    """The replies of a web server, and the number of requests that got none."""

    def __init__(self, port, client):
        self.port, self.election = port, Election(client, "leader")
        self.replies, self.unanswered, self.errors, self.retired = [], [], [], set()

    def visit(self):
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)) as connection:
            try:
                connection.request("POST", "/")
                response = connection.getresponse()
                body = response.read()
            except ConnectionRefusedError:
                return
            except (OSError, http.client.HTTPException) as error:
                self.unanswered.append(error)
                return
        if response.status == 200:
            self.replies.append(json.loads(body))
        else:
            self.errors.append(body)

    @contextmanager
    def load(self):
        def visit_until_stopped():
            while not stopped.wait(0.05):
                together.wait(TIMEOUT_S)  # A lone request may always reach the same worker.
                self.visit()

        stopped, together = threading.Event(), threading.Barrier(4)
        with ThreadPoolExecutor(4) as pool:
            visitors = [pool.submit(visit_until_stopped) for _ in range(4)]
            try:
                yield
            finally:
                stopped.set()
                together.abort()
                for visitor in visitors:
                    with suppress(threading.BrokenBarrierError):
                        visitor.result()

    def workers(self):
        assert not self.errors
        return {reply["worker"] for reply in self.replies} - self.retired

    def settle(self, count):
        """Wait until `count` workers answer, and one knows that it leads. Return that one."""

        def leader():
            found = self.election.leader()
            claims = (each["worker"] for each in self.replies if found and each["token"] == found.token)
            return next((worker for worker in claims if worker not in self.retired), None)

        until("all workers answer", lambda: len(self.workers()) == count, TIMEOUT_S)
        return until("a worker leads", leader, TIMEOUT_S, pause_s=0.1)

    def check(self):
        """Had an acknowledged call been lost, a later one would have returned the same count."""
        answered = len(self.replies)
        self.visit()
        assert not self.errors
        counts = [reply["count"] for reply in self.replies]
        assert len(set(counts)) == len(counts) == answered + 1
        assert max(counts) == counts[-1] <= len(counts) + len(self.unanswered)
        leaders = {(reply["token"], reply["worker"]) for reply in self.replies if reply["token"]}
        assert len(dict(leaders)) == len(leaders)
        return len(leaders)


@contextmanager
def serving(directory, command):
    for name, source in re.findall(r"```py(?:thon)?\n# (\S+)\n(.*?)```", PAGE.read_text(), re.DOTALL):
        (directory / name).write_text(source)
    with Cluster(1) as cluster:
        cluster.start()
        url, (port,) = f"redis://127.0.0.1:{cluster.node(1).endpoint.redis_port}", free_ports(1)
        server = subprocess.Popen(
            [sys.executable, "-m", *command.format(port=port).split()],
            cwd=directory,
            env=os.environ | {"COMITY_URL": url},
            start_new_session=True,
        )
        try:
            with comity.Client.from_url(url) as client:
                yield server, Site(port, client)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()


@pytest.mark.parametrize(
    "options",
    [
        "--preload",
        *(
            pytest.param(each, marks=pytest.mark.soak)
            for each in ("--threads 2", "-k gevent", "--preload -k gevent")
        ),
    ],
)
def test_four_gunicorn_workers_lose_no_call_through_a_reload_and_the_kill_of_each(options, tmp_path):
    command = f"gunicorn --workers 4 --bind 127.0.0.1:{{port}} --no-control-socket {options} wsgi:app"
    with serving(tmp_path, command) as (server, site):
        with site.load():
            site.settle(4)
            site.retired |= site.workers()
            server.send_signal(signal.SIGHUP)
            site.settle(4)
            for worker in site.workers():
                os.kill(worker, signal.SIGKILL)
                site.retired.add(worker)
                site.settle(4)
        assert site.check() >= 3
        server.terminate()
        assert server.wait(TIMEOUT_S) == 0
        assert site.election.leader() is None


def test_uvicorn_workers_share_an_object_and_an_election(tmp_path):
    command = "uvicorn --workers 2 --port {port} --timeout-worker-healthcheck 90 --no-access-log asgi:app"
    with serving(tmp_path, command) as (server, site):
        with site.load():
            site.settle(2)
        site.check()
        server.terminate()
        assert server.wait(TIMEOUT_S) == 0
        assert site.election.leader() is None
