"""Leads everything that `comity deploy` asks of a host to a `Machine`, and injects failures there."""

import io
import json
import os
import random
import sys
import time
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from datetime import datetime
from importlib import import_module
from types import SimpleNamespace

import argon2
import msgspec
from tests.deployments.machines import Machine, certificate_in, comity
from tests.deployments.network import Network, replace_function

from comity.ops.deploy.host import Host, HostError, HostFacts, HostUnreachableError
from comity.ops.hosts.layout import BACKUP_SERVICE
from comity.ops.login import Login


class Killed(BaseException):
    """The task's process has ended."""


class Site:
    """Hosts that share a file server for backups."""

    def __init__(self, root, addresses, seed, monkeypatch):
        self.network = Network()
        self.machines = {each: Machine(self.network, root / each, each) for each in addresses}
        self.network.each_second = lambda: [each.each_second() for each in self.machines.values()]
        self.switched_off = set()
        self.fault = None
        """Called with a host's address before and after each request that may change it."""
        self.network.attach(monkeypatch)
        self._attach(monkeypatch)
        isolate(root, seed, monkeypatch)

    def close(self):
        for each in self.machines.values():
            each.power_off()

    def swap_addresses(self, one, other):
        machines = self.machines
        machines[one], machines[other] = machines[other], machines[one]
        machines[one].address, machines[other].address = one, other

    def _request(self, action, *, is_change=True):
        def request(host, *arguments, **options):
            if str(host) in self.network.hidden | self.switched_off:
                raise HostUnreachableError(f"ssh {host} failed: no route to host")
            if self.fault:
                self.fault(str(host), is_change)
            result = action(self.machines[str(host)], *arguments, **options)
            if self.fault:
                self.fault(str(host), is_change)
            return result

        return request

    def _attach(self, monkeypatch):
        def call_agent(machine, result, function, *arguments, **secrets):
            return msgspec.json.decode(
                json.dumps(machine.call_agent(function, arguments, secrets)), type=result
            )

        def old_certificate(deployment, node):
            installed = certificate_in(self.machines[node.address].path(node.service.secrets))
            return (
                "" if installed == certificate_in(deployment.folder(node)) else "it has its old certificate"
            )

        questions = {
            "facts": lambda machine, *given: msgspec.convert(machine.facts(*given), HostFacts),
            "_probe": Machine.call_probe,
            "front_error": Machine.front_error,
            "read": Machine.read,
            "failure_of": Machine.failure_of,
            "listening": lambda *_: nullcontext(),
            "connect_errors": lambda _, targets: [""] * len(targets),
        }
        for name, action in questions.items():
            monkeypatch.setattr(Host, name, self._request(action, is_change=False))
        for name in ("run", "write", "install", "systemctl"):
            monkeypatch.setattr(Host, name, self._request(getattr(Machine, name)))
        monkeypatch.setattr("comity.ops.deploy.agent.call", self._request(call_agent))
        monkeypatch.setattr("comity.ops.deploy.agent.session", self._request(_undo_session))
        monkeypatch.setattr("comity.ops.deploy.remote.probe.connect", lambda targets: [""] * len(targets))
        monkeypatch.setattr("comity.ops.deploy.renew._old_certificate", old_certificate)
        # Every host sees the file server.
        monkeypatch.setattr("comity.ops.deploy.restore.source.Source.must_be_copied_to", lambda *_: False)
        monkeypatch.setattr("comity.ops.hosts.backup._HIDDEN", ())


@contextmanager
def _undo_session(machine, function, arguments, **secrets):
    """Run `comity restore --before` once for its preview, and again when the answer comes."""
    assert function == "undo"
    found = machine.environment(f"{BACKUP_SERVICE.secrets}/backup.env") | secrets
    words = "restore", found["BACKUP_URL"], found["BACKUP_KEY_OPTION"], *arguments
    done = comity(*words, variables=found)
    question = "Restore? [y/N]:" if "pass --yes" in done.stderr else done.stderr
    screen = io.BytesIO(f"{done.stdout}\n{question}".encode())

    def answer(_):
        nonlocal done
        done = comity(*words, "--yes", variables=found)

    yield SimpleNamespace(write=answer), screen
    if done.returncode:
        raise HostError(done.stderr)


class _VirtualDatetime(datetime):
    @classmethod
    def now(cls, tz=None):
        return datetime.fromtimestamp(time.time(), tz)


def isolate(root, seed, monkeypatch):
    """Keep a run off the real machine, repeatable and cheap."""

    def forbidden(*arguments, **_):
        raise AssertionError(f"fake hosts do not cover this call: {arguments}")

    def submit(_pool, function, *arguments, **options):
        future = Future()
        future.set_result(function(*arguments, **options))
        return future

    for name in ("subprocess.Popen.__init__", "socket.socket.connect", "socket.socket.bind", "os.setuid"):
        monkeypatch.setattr(name, forbidden)
    monkeypatch.setattr("concurrent.futures.ThreadPoolExecutor.submit", submit)
    replace_function(monkeypatch, "os.urandom", random.Random(seed).randbytes)
    for name in {"fsync", "fdatasync"} & vars(os).keys():
        replace_function(monkeypatch, f"os.{name}", lambda _: None)
    monkeypatch.setattr("comity.security.passwords._hasher", argon2.PasswordHasher(1, 8, 1))
    monkeypatch.setattr("comity.server.disk.wal_files.PREALLOCATE_BYTES", 1 << 16)
    monkeypatch.setattr("comity.server.node.Node._fit_descriptors", lambda _, config: config)
    monkeypatch.setattr("comity.ops.admin_http._token_header", {})
    monkeypatch.setattr("comity.ops.login._current", Login())
    monkeypatch.setattr("comity.ops.node_choice._last_choice", {})
    monkeypatch.setenv("COMITY_PROFILE", str(root / "profile.json"))
    import_module("comity.ops.deploy.restore.task")
    for name, module in list(sys.modules.items()):
        if (
            name.startswith(("comity.server.", "comity.ops.deploy."))
            and vars(module).get("datetime") is datetime
        ):
            monkeypatch.setattr(module, "datetime", _VirtualDatetime)
