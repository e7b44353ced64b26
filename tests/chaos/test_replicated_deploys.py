"""Three web processes keep a replicated object under load through an upgrade, a deploy and a rollback."""

import itertools
import json
import os
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest
from tests.releases.old_sources import LAST, environment_of
from tests.support.lives import web
from tests.support.lives.oracle import Oracle, Write
from tests.support.lives.program import Release
from tests.support.real_nodes import running_node
from tests.support.waiting import until

from comity.chaos.ports import free_ports

NODES = (1, 2, 3)
TIMEOUT_S = 90
FIRST = Release()
COMPATIBLE = Release(bonuses=1, grown=frozenset({"Data", "Account"}))
FAULTY = replace(COMPATIBLE, fault="wrong result")


class Site:
    """The processes, and a caller for each that is in service. No request of such a caller may fail."""

    def __init__(self, directory, store_ports):
        self.directory = directory
        self.ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        self.addresses = [f"127.0.0.1:{port}" for port in store_ports]
        self.processes, self.callers = {}, {}
        self.threads = ThreadPoolExecutor(len(NODES))
        self.oracle, self.lock = Oracle(), threading.Lock()
        self.numbers, self.rounds = itertools.count(), Counter()

    def start(self, node, release, variables=None):
        program = self.directory / f"bank-{node}.py"
        program.write_text(f"{release.top()}\n{release.bottom()}")
        arguments = [program, self.directory / f"node-{node}", node, self.ports[node], *self.addresses]
        self.processes[node] = subprocess.Popen(
            [sys.executable, "-P", web.__file__, *map(str, arguments)],
            stdin=subprocess.PIPE,
            env=os.environ | (variables or {}),
        )

    def health(self, node):
        def ask():
            assert self.processes[node].poll() is None
            return self.post(node, "audit")

        return until(f"process {node} answers", ask, TIMEOUT_S, retry_on=ConnectionRefusedError)[0]

    def put_in_service(self, node):
        def call():
            while not is_draining.wait(0.25):
                for method in ("deposit", "keep"):
                    outcome, detail = self.write(node, method)
                    assert outcome == "ok", f"process {node}: {detail}"
                self.audit(node)
                self.rounds[node] += 1

        assert self.health(node) == "ok"
        is_draining = threading.Event()
        self.callers[node] = is_draining, self.threads.submit(call)

    def drain(self, node):
        is_draining, caller = self.callers.pop(node)
        is_draining.set()
        caller.result()

    def stop(self, node):
        self.drain(node)
        self.processes[node].communicate(timeout=TIMEOUT_S)
        assert self.processes.pop(node).returncode == 0
        self.wait_for_calls()

    def kill(self, node):
        self.processes[node].kill()
        self.processes.pop(node).communicate()

    def deploy(self, node, release):
        self.stop(node)
        self.start(node, release)
        self.put_in_service(node)
        self.wait_for_calls()

    def wait_for_calls(self):
        """Wait until each process in service has served a round of calls from beginning to end."""

        def have_progressed():
            for _, caller in self.callers.values():
                if caller.done():
                    caller.result()
            return all(self.rounds[node] >= before[node] + 2 for node in self.callers)

        before = self.rounds.copy()
        assert len(self.callers) >= 2
        until("every process in service completes calls", have_progressed, TIMEOUT_S)

    def post(self, node, method, *arguments):
        with closing(HTTPConnection("127.0.0.1", self.ports[node], timeout=TIMEOUT_S)) as connection:
            connection.request("POST", f"/{method}", json.dumps(arguments).encode())
            return json.load(connection.getresponse())

    def write(self, node, method, note=""):
        number, earlier = next(self.numbers), self.oracle.history
        if method == "keep":
            write, arguments = Write({0}, {"Data": (number, note)}), [note] if note else []
        else:
            write, arguments = Write({5}, {}), [5]
        self.oracle.writes[number] = write
        outcome, result = self.post(node, method, number, *arguments)
        write.is_refused = outcome not in ("ok", "UnknownOutcomeError")
        if outcome == "ok":
            with self.lock:
                self.oracle.saw(result, earlier)
        return outcome, result

    def audit(self, node):
        earlier = self.oracle.history
        outcome, result = self.post(node, "audit")
        assert outcome == "ok", f"process {node}: {result}"
        history, balance, records, _ = result
        with self.lock:
            self.oracle.saw(history, earlier)
        self.oracle.audit(history, balance, {kind: SimpleNamespace(**each) for kind, each in records.items()})

    def close(self):
        for node in list(self.processes):
            self.kill(node)
        self.threads.shutdown()


def deploy_a_method_and_a_field(site):
    for node in NODES:
        site.deploy(node, COMPATIBLE)
        expected = "ok" if node == NODES[-1] else "NotDoneError"
        assert site.write(node, "bonus0")[0] == expected
        assert site.write(node, "keep", "a note")[0] == expected


def deploy_a_fault_and_roll_back(site):
    site.stop(1)
    site.start(1, FAULTY)
    site.health(1)
    assert site.write(1, "deposit")[0] in ("UnknownOutcomeError", "DivergedError")
    assert site.health(1) == "DivergedError"
    site.wait_for_calls()
    site.kill(1)
    site.start(1, COMPATIBLE)
    site.put_in_service(1)
    site.wait_for_calls()


@pytest.fixture(params=["server", pytest.param("embedded", marks=pytest.mark.soak)])
def store_ports(request, tmp_path):
    if request.param == "embedded":
        yield free_ports(len(NODES))
    else:
        with running_node(tmp_path) as node:
            yield [node.start().ready().port]


def test_acknowledged_results_hold_and_two_copies_serve_through_deploys(tmp_path, store_ports):
    with closing(Site(tmp_path, store_ports)) as site:
        for node in NODES:
            site.start(node, FIRST)
        for node in NODES:
            site.put_in_service(node)
        site.wait_for_calls()
        deploy_a_method_and_a_field(site)
        deploy_a_fault_and_roll_back(site)
        for node in NODES:
            site.drain(node)
        for node in NODES:
            site.audit(node)


def test_copies_of_the_last_release_agree_with_current_ones_through_a_rolling_deploy(tmp_path, store_ports):
    released = environment_of(LAST)
    with closing(Site(tmp_path, store_ports)) as site:
        for node in NODES:
            site.start(node, FIRST, released)
        for node in NODES:
            site.put_in_service(node)
            assert site.post(node, "library")[1].startswith(released["PYTHONPATH"])
        deploy_a_fault_and_roll_back(site)  # Two released copies outvote a current one.
        site.deploy(2, COMPATIBLE)
        assert site.write(2, "bonus0")[0] == "NotDoneError"
        site.deploy(3, COMPATIBLE)
        assert site.write(2, "bonus0")[0] == "ok"
        site.stop(1)
        site.start(1, COMPATIBLE, released)  # It loads a snapshot of the current library.
        site.put_in_service(1)
        site.wait_for_calls()
        for node in NODES:
            site.drain(node)
        for node in NODES:
            site.audit(node)
