"""Three Python processes keep a replicated object through `kill -9` of each in turn, and of all at once."""

import json
import subprocess
import sys
from pathlib import Path

from tests.support.replicated_objects import check
from tests.support.waiting import until

from comity.chaos.ports import free_ports

NODES = (1, 2, 3)


class Processes:
    def __init__(self, directory):
        self.directory = directory
        self.peers = [f"127.0.0.1:{port}" for port in free_ports(len(NODES))]
        self.running = {}
        (directory / "events").touch()

    def start(self, *nodes):
        program = [sys.executable, "-m", "tests.support.replicated_objects", self.directory]
        for node in nodes:
            self.running[node] = subprocess.Popen(
                [*program, str(node), *self.peers],
                cwd=Path(__file__).parents[2],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
        self.wait_for_calls()

    def kill(self, *nodes):
        for node in nodes:
            self.running[node].kill()
        for node in nodes:
            self.running.pop(node).communicate()

    def events(self):
        return [json.loads(line) for line in (self.directory / "events").read_bytes().split(b"\n")[:-1]]

    def wait_for_calls(self):
        """Wait until each running process has completed 20 more calls."""
        known = len(self.events())

        def have_progressed():
            pids = [int(client.split("/")[1]) for client, kind, _ in self.events()[known:] if kind == "ok"]
            return all(pids.count(process.pid) >= 20 for process in self.running.values())

        until("every process completes calls", have_progressed, 90, pause_s=0.2)

    def writes(self, node):
        self.running[node].stdin.write(b"\n")
        self.running[node].stdin.flush()
        return json.loads(self.running[node].stdout.readline())


def test_calls_stay_linearizable_when_each_process_and_then_all_are_killed(tmp_path):
    processes = Processes(tmp_path)
    try:
        processes.start(*NODES)
        for node in NODES:
            processes.kill(node)
            processes.wait_for_calls()
            processes.start(node)
        processes.kill(*NODES)
        processes.start(*NODES)
        events = processes.events()
        first, second, third = map(processes.writes, NODES)
    finally:
        processes.kill(*processes.running)
    assert third[: len(second)] == second
    assert second[: len(first)] == first
    invoked = {value[1][-1] for _, kind, value in events if kind == "invoke"}
    later = {value[1][-1] for _, kind, value in processes.events()[len(events) :] if kind == "invoke"}
    check(events, [each for each in third if each in invoked or each not in later])
