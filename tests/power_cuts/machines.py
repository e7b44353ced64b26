"""Machines that all lose power at once, after each step of a procedure.

The procedure runs once. Every sync or rename waits in steps.c while all disks are copied, so no process acts
on a sync that the copies lack. Afterwards the machines boot from each set of copies. Torn sectors and a
drive's own cache are not modelled.
"""

import multiprocessing
import os
import random
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import redis
from tests.power_cuts.disks import Disk
from tests.support.waiting import until

from comity.chaos.cluster import connect, serve_command
from comity.chaos.network import Loopback
from comity.cli.main import main
from comity.ops.login import Login
from comity.server.disk.datadir import SCRATCH_PREFIX

TIMEOUT_S = 90
SOCKET = "steps"
KEY = ("--encryption-key", "env:KEY")
ENVIRONMENT = {
    "KEY": "ab" * 32,
    "STEP_SOCKET": SOCKET,
    "COMITY_RESERVE_BYTES": "0",
    "COMITY_BOUNDS_LOG_BYTES": "4mb",
    "COMITY_BOUNDS_SEGMENT_BYTES": "1mb",
    "COMITY_BOUNDS_FLUSH_BYTES": "512kb",
    "COMITY_RAFT_MAX_LOG_BYTES": "1mb",
    "COMITY_RAFT_KEEP_LOG_BYTES": "64kb",
}
FORKS = multiprocessing.get_context("forkserver")


def _run_command(words, log, environment):
    os.environ.update(environment)
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    sys.orig_argv = [sys.executable, "-m", "comity", *words]  # A repair restarts the node with these.
    sys.argv = sys.orig_argv[2:]
    main(words)


class Cut(NamedTuple):
    step: str
    images: dict
    acknowledged: dict
    is_last: bool


class Machines:
    """Nodes and commands with their disks in `home`, which must be the working directory.

    `sample` limits the number of cuts that are tried, unless it is 0.
    """

    def __init__(self, home, kind, sample):
        FORKS.set_forkserver_preload(["tests.power_cuts.preload"])
        self.home, self._kind, self._sample = home, kind, sample
        self.network, self.members = Loopback(range(1, 4)), [1]
        self.acknowledged = {}
        self.tried = 0
        self._disks, self._processes, self._cuts = {}, {}, []
        self._random = random.Random(1)

    def close(self):
        self.kill()
        for disk in self._disks.values():
            disk.unmount()

    def disk(self, name):
        """Return the mount point of a disk, which is created at its first use."""
        if name not in self._disks:
            self._disks[name] = Disk(self.home / f"disk-{name}", self._kind)
        return self._disks[name].path

    def sync(self, name):
        self._disks[name].sync()

    def data(self, node):
        return self.disk(node) / "comity" / "node-1"

    # -- processes

    def spawn(self, name, *words, log=None):
        Path(f"{name}.log").write_text("")
        environment = ENVIRONMENT | {"COMITY_URL": self.url(1), "HOME": str(self.home)}
        if "tool" in self._disks:
            environment["XDG_STATE_HOME"] = str(self.disk("tool") / "state")
        arguments = [*map(str, words)], log or f"{name}.log", environment
        self._processes[name] = FORKS.Process(target=_run_command, args=arguments)
        self._processes[name].start()

    def run(self, *words, unless="", log=None):
        """Run a command and return whether it has succeeded. It may fail only with the text `unless`."""
        self.spawn("command", *words, log=log)
        return self.finish("command", unless)

    def finish(self, name, unless=""):
        """Wait for a process to exit, and return whether it has succeeded."""
        until(f"{name} exits", lambda: not self.is_running(name), TIMEOUT_S)
        code = self._processes[name].exitcode
        assert code == 0 or (code and unless and unless in self.log(name)), self.log(name)
        return code == 0

    def start(self, node, *flags, key=KEY):
        members = [self.network.endpoint(each) for each in self.members]
        words = serve_command(self.network.endpoint(node), members, self.data(node), "rocksdb")
        self.spawn(node, *words[words.index("serve") :], "--admin", "", *key, *flags)

    def stop(self, name):
        self._processes[name].terminate()
        self.finish(name)

    def kill(self, *names):
        for name in names or list(self._processes):
            process = self._processes.pop(name)
            process.kill()
            process.join()

    def is_running(self, name):
        return self._processes[name].is_alive()

    def log(self, name):
        return Path(f"{name}.log").read_text(errors="replace")

    def until(self, name, what, probe):
        """Wait for a condition, and fail at once if a process exits."""

        def checked():
            assert self.is_running(name), f"{name} has exited: {self.log(name)[-1000:]}"
            return probe()

        return until(what, checked, TIMEOUT_S, retry_on=redis.RedisError, pause_s=0.05)

    # -- clients

    def url(self, node):
        return f"redis://{self.network.endpoint(node).redis_address}"

    def call(self, node, *words):
        """Repeat a command until it succeeds, and return its reply."""
        at = self.network.endpoint(node)
        with connect(at.host, at.redis_port, TIMEOUT_S, Login()) as client:
            return self.until(node, f"{words[0]} at node {node}", lambda: [client.execute_command(*words)])[0]

    def write(self, count=1, size=20):
        for _ in range(count):
            key, value = f"key-{len(self.acknowledged)}", self._random.randbytes(size)
            self.call(1, "SET", key, value)
            self.acknowledged[key] = value

    def assert_has_all(self, node):
        lost = [key for key, value in self.acknowledged.items() if self.call(node, "GET", key) != value]
        assert not lost, f"node {node} has lost {lost}"

    # -- power cuts

    @contextmanager
    def recording(self, *names, keeps_cache=False):
        """Record a cut after each step on these disks, and at the end of the block.

        With `keeps_cache`, a cut keeps all that was written, as if only the processes were killed.
        """
        paths = [str(self.disk(name)) for name in names]
        self._cuts = []
        with ThreadPoolExecutor(1) as pool, socket.socket(socket.AF_UNIX) as listener:
            listener.bind(SOCKET)
            listener.listen(100)
            recorder = pool.submit(self._record_steps, listener, paths, keeps_cache)
            try:
                yield
            finally:
                with socket.socket(socket.AF_UNIX) as end:
                    end.connect(SOCKET)
                    end.sendall(b"the end")
                recorder.result()
                self.kill()
                os.unlink(SOCKET)
        assert len(self._cuts) > 1, "no step was seen"

    def _record_steps(self, listener, paths, keeps_cache):
        step = ""
        while step != "the end":
            with listener.accept()[0] as connection, suppress(ConnectionError):
                step = connection.recv(500).decode()
                if step == "the end" or any(path in step for path in paths):
                    acknowledged = dict(self.acknowledged)
                    for name in self._disks if keeps_cache else ():
                        self.sync(name)
                    images = {name: disk.image() for name, disk in self._disks.items()}
                    if step != "the end" and self._cuts and self._cuts[-1].images == images:
                        self._cuts.pop()
                    self._cuts.append(Cut(step, images, acknowledged, step == "the end"))

    def reboots(self):
        """Yield each cut with its disks mounted and no process running, unless another left the same."""
        *cuts, last = self._cuts
        if 0 < self._sample <= len(cuts):
            cuts = random.Random(1).sample(cuts, self._sample - 1)
        seen = set()
        for cut in *cuts, last:
            for name, image in cut.images.items():
                self._disks[name].reboot(image)
            files = tuple(self._disks[name].contents(_is_never_read) for name in cut.images)
            if (state := (files, len(cut.acknowledged), cut.is_last)) not in seen:
                seen.add(state)
                print("cut after", cut.step.replace(str(self.home), ""), flush=True)
                self.acknowledged = dict(cut.acknowledged)
                self.tried += 1
                yield cut
                self.kill()


def _is_never_read(path):
    return path.name.startswith("LOG") or SCRATCH_PREFIX in str(path.parent)
