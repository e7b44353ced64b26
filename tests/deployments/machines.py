"""Fake hosts. Each is a folder with a model of systemd, of the installer and of the other shell scripts.

The programs that are written in Python run for real, with their paths moved into that folder.
"""

import io
import json
import os
import re
import shlex
import shutil
import time
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from functools import cache
from pathlib import Path
from subprocess import CompletedProcess
from types import ModuleType, SimpleNamespace
from unittest.mock import patch

import typer
from cryptography import x509
from tests.deployments.network import NodeProcess

from comity.cli.main import application
from comity.formats.versions import SUPPORTED
from comity.ops import login
from comity.ops.deploy import fronts
from comity.ops.deploy.host import HostError
from comity.ops.deploy.remote import agent_program, probe
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import BACKUP_OPTIONS_FILE, BACKUP_SERVICE, FRONT_SERVICE, NODE_SERVICE
from comity.ops.redis_connection import execute
from comity.server.config import load
from comity.server.errors import SettingsError
from comity.version import __version__

NODE, BACKUP, FRONT = NODE_SERVICE.name, BACKUP_SERVICE.name, FRONT_SERVICE.name
JOIN_FILE = "/run/comity-join.env"
PROGRAM = "/opt/comity/bin/comity"


@cache
def _command(name):
    return typer.main.get_command(application([name]))


@contextmanager
def own_process(variables=(), credentials=None):
    """Keep the environment and the login apart from the caller's."""
    callers = login.current()
    login.use(credentials or login.Login())
    try:
        with patch.dict(os.environ, variables):
            yield
    finally:
        login.use(callers)


def comity(*words, variables=()):
    """Run a command of the CLI in this process."""
    words, output, errors = list(map(str, words)), io.StringIO(), io.StringIO()
    with own_process(variables), redirect_stdout(output), redirect_stderr(errors):
        code = _command(words[0]).main(words, "comity", standalone_mode=False)
    return CompletedProcess(words, code or 0, output.getvalue(), errors.getvalue())


def revoked_in(folder):
    file = folder / "revoked.crl"
    return (
        {each.serial_number for each in x509.load_pem_x509_crl(file.read_bytes())} if file.exists() else set()
    )


def certificate_in(folder):
    return x509.load_pem_x509_certificate((folder / "node.crt").read_bytes())


class BackupProcess:
    """The real backup service, which takes one recovery point in each `step`."""

    def __init__(self, service):
        self.service, self.login, self.is_alive = service, login.current(), True
        self.target = service.spool.archive.url
        self._wanted_s = time.monotonic()

    def step(self):
        service, capture = self.service, self.service.capture
        with own_process(credentials=self.login):
            capture.capture()
            service.request_due_snapshots()
            capture.fetch_snapshots(time.monotonic() + 0.5)
            service.spool.upload_queued()
            if capture.is_check_wanted:
                capture.is_check_wanted = False
                service.check_target()
        if not capture.run_cancelled:
            self._wanted_s = time.monotonic()
        elif time.monotonic() > self._wanted_s + 2:
            self.stop()

    def stop(self):
        self.service.packer.close()
        self.service.spool.upload_queued()
        self.kill()

    def kill(self):
        self.is_alive = False
        self.service.nodes.connect_to(())
        self.service.spool.close()


class FrontProcess:
    """Stands in for `comity etcd`, which needs sockets. It logs in to the real nodes."""

    def __init__(self, variables):
        self.variables, self.is_alive = variables, True
        self.address = variables["FRONT_OPTIONS"].split()[1]

    def error(self):
        try:
            with own_process(self.variables):
                execute(self.variables["COMITY_URL"], "DEL", "etcd:opening")
        except CommandError as error:
            return str(error)
        return ""

    def stop(self):
        self.is_alive = False

    kill = stop


class Machine:
    """One host."""

    def __init__(self, network, root, address):
        self.network, self.root, self.address = network, root, address
        self.processes, self.journal, self.started_with = {}, {}, {}
        self.probe, self.agent = self._load(probe), self._load(agent_program)
        self.wipe()

    def wipe(self):
        """Reinstall the operating system."""
        self.power_off()
        shutil.rmtree(self.root, ignore_errors=True)
        for folder in ("/etc/systemd/system", "/var/lib", "/run"):
            self.path(folder).mkdir(parents=True)
        self.enabled, self.releases, self.selected, self.previous = set(), set(), "", ""
        self.options = []
        self.extras, self.busy_ports = {}, set()

    # -- files

    def path(self, path):
        return self.root / path.removeprefix(str(self.root)).lstrip("/")

    def localized(self, text):
        return re.sub(r"(?<![\w./-])/(etc|var/lib|run)/", rf"{self.root}/\1/", text)

    def read(self, path):
        return self.path(path).read_text() if self.path(path).exists() else ""

    def write(self, path, data, owner="root"):
        if not self.path(path).parent.is_dir():
            raise HostError(f"on {self.address}: cannot create {path}")
        self.path(path).touch(0o600)
        self.path(path).write_bytes(data)

    def environment(self, *files):
        return agent_program.parse_environment(self.localized("\n".join(map(self.read, files))))

    # -- systemd

    def is_active(self, name):
        return name in self.processes and self.processes[name].is_alive

    def power_off(self):
        for name in filter(self.is_active, (FRONT, BACKUP, NODE)):
            self.processes[name].kill()
        self.retry_s = {}
        self.path(JOIN_FILE).unlink(missing_ok=True)

    def boot(self):
        for name in sorted(self.enabled - {FRONT}):
            self.start(name)

    def each_second(self):
        if self.is_active(NODE) and self.processes[NODE].is_restart_due:
            self.stop(NODE)
            self.start(NODE)
        for name, due_s in list(self.retry_s.items()):
            if time.monotonic() >= due_s:
                self.start(name)
        if self.is_active(BACKUP):
            self.processes[BACKUP].step()

    def stop(self, name):
        self.retry_s.pop(name, None)
        if name == NODE and f"PartOf={NODE}.service" in self.read(FRONT_SERVICE.unit):
            self.stop(FRONT)
        if self.is_active(name):
            self.processes[name].stop()

    def start(self, name):
        if name == NODE and FRONT in self.enabled:
            assert f"WantedBy={NODE}.service" in self.read(FRONT_SERVICE.unit)
            self.start(FRONT)
        if self.is_active(name):
            return
        self.retry_s.pop(name, None)
        done = {NODE: self._start_node, BACKUP: self._start_backup, FRONT: self._start_front}[name]()
        self.journal[name], self.started_with[name] = done.stderr, self.selected
        if done.returncode and (name, done.returncode) != (NODE, 2):
            self.retry_s[name] = time.monotonic() + (2 if name == NODE else 5)

    def local_settings(self, text):
        """Return a file with these settings, whose paths are in this host's folder."""
        self.write("/run/settings.toml", self.localized(text).encode())
        return str(self.path("/run/settings.toml"))

    def _start_node(self):
        def serve(settings, *_):
            self.processes[NODE] = NodeProcess(self.network, settings)

        file = self.local_settings(self.read(NODE_SERVICE.settings))
        variables = self.environment(JOIN_FILE) | {"COMITY_RESERVE_BYTES": "0"}
        with (
            patch("comity.server.node.serve", serve),
            patch("comity.server.config.machine_id", lambda: self.address),
        ):
            return comity("serve", "--config", file, *self.options, variables=variables)

    def _start_front(self):
        front = FrontProcess(self.environment(fronts.ENVIRONMENT_FILE))
        if "etcd" not in self.extras.get(self.selected, ()):
            return CompletedProcess((), 2, "", "it lacks the extra")
        if int(front.address.rpartition(":")[2]) in self.busy_ports:
            return CompletedProcess((), 1, "", "the address is in use")
        self.processes[FRONT] = front
        return CompletedProcess((), 0, "", "")

    def front_error(self, address, port, page="/readyz"):
        is_there = self.is_active(FRONT) and self.processes[FRONT].address == f"{address}:{port}"
        if not is_there:
            return "connection refused"
        if page == "/health":  # A store may be full at any time.
            return "ALARM NOSPACE"
        return "" if page == "/livez" else self.processes[FRONT].error()

    def _start_backup(self):
        def serve(service):
            self.processes[BACKUP] = BackupProcess(service)

        found = self.environment(f"{BACKUP_SERVICE.secrets}/backup.env", BACKUP_OPTIONS_FILE)
        words = found["BACKUP_URL"], found["BACKUP_KEY_OPTION"], "--spool", self.path(BACKUP_SERVICE.data)
        with (
            patch("comity.cli.backup._serve", serve),
            patch("comity.ops.backup_control.machine_id", lambda: self.address),
        ):
            return comity("backup", "run", *words, variables=found)

    def systemctl(self, action, service):
        if not self.path(service.unit).exists():
            raise HostError(f"on {self.address}: {service.name} has no unit")
        if action == "disable":
            self.enabled.discard(service.name)
            return
        assert action in ("start", "stop", "restart")
        if action != "start":
            self.stop(service.name)
        if action != "stop":
            self.start(service.name)
            if "ExecStartPost=" in self.read(service.unit) and (failure := self.failure_of(service)):
                raise HostError(failure)

    def failure_of(self, service):
        name = service.name
        return (
            ""
            if self.is_active(name)
            else f"{name} is not running on {self.address}: {self.journal.get(name)}"
        )

    # -- programs in Python

    def _load(self, original):
        module = ModuleType(original.__name__)
        source = self.localized(Path(original.__file__).read_text())
        exec(compile(source, original.__file__, "exec"), vars(module))
        module.subprocess = SimpleNamespace(run=self._run_program)
        module.pwd = SimpleNamespace(getpwnam={}.__getitem__)
        return module

    def _run_program(self, command, env=(), **_):
        match list(command):
            case ["systemctl", "is-active", *_, name]:
                return CompletedProcess(command, 0 if self.is_active(name) else 3)
            case ["systemctl", "show", *_, "MainPID", name]:
                return CompletedProcess(command, 0, str(int(self.is_active(name))))
            case ["systemctl", "show", *_] | ["sync", *_]:
                return CompletedProcess(command, 0, "", "")
            case [program, *words] if program.endswith("/comity"):
                return comity(*words, variables=env)
        raise AssertionError(f"fake hosts lack the program {command}")

    def facts(self, address="", service=NODE_SERVICE, ports=()):
        found = {"program": PROGRAM, "version": __version__} if self.selected else {}
        for role, each in (("node", service), ("backup", BACKUP_SERVICE)):
            paths = map(self.localized, (each.secrets, each.settings, each.unit, each.data))
            found[role] = self.probe._service(each.name, *paths)
        return found | {"busy_ports": sorted(self.busy_ports.intersection(ports))}

    def call_probe(self, function, *arguments):
        assert function == "try_target"
        return json.dumps(self.probe.try_target(*arguments))

    def call_agent(self, function, arguments, secrets):
        try:
            with own_process(secrets):
                return getattr(self.agent, function)(*json.loads(self.localized(json.dumps(arguments))))
        except SystemExit as error:
            raise HostError(f"on {self.address}: {error}") from None

    # -- shell scripts

    def run(self, script, *arguments, stdin=b"", secrets=None):
        """Do what a script would. It is recognized by a part of its text."""
        if script.startswith(fronts.REMOVE):
            self._remove_front()
            script = script.removeprefix(fronts.REMOVE)
        if script in ("", fronts.PREPARE, fronts.ENABLE):
            return self._set_up_front(script)
        if script.startswith('[ ! -e "$1" ] || echo'):
            return "." if self.path(arguments[0]).exists() else ""
        if "nsenter" in script:
            return self._settings_error(stdin.decode())
        if "-print -quit" in script:  # The folder is on the file server.
            return "".join(self.probe._entries(arguments[0]))
        if "releases=/opt/comity-releases" in script:
            return self._programs(*arguments)
        if "systemctl disable" in script:
            self.stop(arguments[0])
            self.enabled.discard(arguments[0])
            if "suffix=" in script:
                self._remove_files(*arguments[1:])
        elif "systemctl stop" in script:
            self.stop(arguments[0])
        elif script.startswith("rm -f"):
            self.path(arguments[0]).unlink(missing_ok=True)
        else:
            assert re.search("chown -hR|chmod go|daemon-reload", script), (
                f"fake hosts lack the script {script}"
            )
        return ""

    def _set_up_front(self, script):
        if script == fronts.PREPARE:
            self.path(FRONT_SERVICE.secrets).mkdir(exist_ok=True)
        elif script == fronts.ENABLE:
            self.enabled.add(FRONT)
            self.start(FRONT)
        return ""

    def _remove_front(self):
        self.stop(FRONT)
        self.enabled.discard(FRONT)
        for path in (FRONT_SERVICE.unit, f"{NODE_SERVICE.secrets}/expect-etcd"):
            self.path(path).unlink(missing_ok=True)
        shutil.rmtree(self.path(FRONT_SERVICE.secrets), ignore_errors=True)

    def _settings_error(self, text):
        try:
            load(self.local_settings(text), {}, {})
        except SettingsError as error:
            return str(error)
        return ""

    def _remove_files(self, unit, data, settings, secrets, suffix, *others):
        self.path(unit).unlink(missing_ok=True)
        for path in filter(None, (data, settings, secrets, *others)):
            with suppress(FileNotFoundError):
                self.path(path).rename(self.path(path + suffix))

    def _programs(self, function, first, *others):
        extras = self.extras.get(self.selected, [])
        contents = json.dumps({"version": __version__, "format": SUPPORTED.newest, "extras": extras})
        if function == "survey":
            found = {name: at for name, at in self.started_with.items() if self.is_active(name)}
            found |= {"selected": self.selected, "contents": self.selected and contents, "free": 1 << 30}
            found |= {"previous": self.previous, "has_release": 1 if first in self.releases else ""}
            return "".join(f"{name}={value}\n" for name, value in found.items())
        if function == "put":
            self.releases.add(first)
            self.extras.setdefault(f"{first}/bin/comity", re.findall("etcd", others[0]))
        elif function == "add_extra":
            self.extras[self.selected] = [*extras, first]
        elif function == "remember":
            self.previous = f"{first} {others[0]} {self.selected}"
        else:
            assert function in ("describe", "can_run", "switch")
            self._require(first.removesuffix("/bin/comity") in self.releases, f"{first} is missing")
            if function == "switch":
                self.selected = first
        return contents

    # -- install.sh

    def _require(self, condition, message):
        if not condition:
            raise HostError(f"on {self.address}: {message}")

    def install(self, folder, *, start=True, join_token=""):
        script = (folder / "install.sh").read_text()
        values = {name: shlex.split(text)[0] for name, text in re.findall(r"(?m)^([a-z_]+)=(.+)", script)}
        service = BACKUP_SERVICE if values["id"] == "backup" else NODE_SERVICE
        secrets, installed = service.secrets, self.read(f"{service.secrets}/installed-id").strip()
        self._require(self.selected, "install comity first")
        self._require(
            installed in ("", values["id"], *values["lineage"].split()), f"this is node {installed}"
        )
        self._require(installed or not self.probe._entries(self.path(secrets)), "it was set up by hand")
        if service is NODE_SERVICE:
            self._check_node_folder(folder, values, start, join_token)
        else:
            self._check_backup_folder(folder, values["archive"])
        for path in (secrets, service.data):
            self.path(path).mkdir(0o750, exist_ok=True)
        self._put_stopped(service, f"{secrets}/installed-id", f"{values['id']}\n")
        for file in folder.iterdir():
            path = service.settings if file.name == "comity.toml" else f"{secrets}/{file.name}"
            is_put_once = file.name in ("comity.toml", "master.key", "cluster.key", "users.acl", "backup.key")
            if file.name == "master.key" and file.name not in (self.read(service.settings) or file.name):
                continue
            if file.name == "backup.env":
                self._put_stopped(service, path, file.read_text())
            elif file.stem in ("ca", "node", "revoked", "expect-backup") or (
                is_put_once and not self.path(path).exists()
            ):
                newer = file.with_name(f"newer-{file.name}")
                self.write(path, (newer if newer.exists() and newer.name in script else file).read_bytes())
        if service is NODE_SERVICE and self.path(FRONT_SERVICE.secrets).exists():
            for file in (each for each in folder.iterdir() if each.stem in ("ca", "node", "revoked")):
                self.write(f"{FRONT_SERVICE.secrets}/{file.name}", file.read_bytes())
        if join_token:
            self._put_stopped(service, JOIN_FILE, f"COMITY_JOIN_TOKEN={join_token}\n")
        elif service is NODE_SERVICE:
            self.path(JOIN_FILE).unlink(missing_ok=True)
        self.write(service.unit, (folder / f"{service.name}.service").read_bytes())
        if start:
            self.enabled.add(service.name)
            self.start(service.name)
            time.sleep(0.3 if service is NODE_SERVICE else 2)
            self._require(self.is_active(service.name), self.failure_of(service))
        if "expect-data" in script and self.probe._entries(self.path(f"{service.data}/wal")):
            self.write(f"{secrets}/expect-data", b"")
        return ""

    def _put_stopped(self, service, path, text):
        if self.read(path) != text:
            self.stop(service.name)
            self.write(path, text.encode())

    def _check_node_folder(self, folder, values, start, join_token):
        node, secrets, data = int(values["id"]), self.path(NODE_SERVICE.secrets), self.path(NODE_SERVICE.data)
        rebuilt = self.probe._node_in(data, "successor.json")
        self._require(rebuilt <= node, f"this host is node {rebuilt}")
        if start:
            is_configured = f"node = {node}\n" in self.read(NODE_SERVICE.settings)
            is_first = values["id"] == values["lineage"].split()[0]
            self._require(rebuilt or is_first or is_configured, "it lacks the data of its rebuild")
            has_joined = not values["add_command"] or self.probe._entries(data)
            self._require(has_joined or join_token, "a new node needs --join-token")
        self._require(revoked_in(secrets) <= revoked_in(folder), "the folder lacks a revocation")
        self._require(certificate_in(folder).serial_number not in revoked_in(folder), "it is revoked")
        if (secrets / "node.crt").exists():
            own, given = (certificate_in(each).not_valid_before_utc for each in (secrets, folder))
            self._require(own <= given, "the host has a newer certificate")

    def _check_backup_folder(self, folder, archive):
        revisions = re.findall("# revision .*", self.read(f"{BACKUP_SERVICE.secrets}/backup.env"))
        given = (folder / "backup.env").read_text().splitlines()
        self._require(set(revisions) <= set(given), "the folder lacks a change to the backup")
        with suppress(OSError):
            Path(archive).mkdir(parents=True)
        self._require(os.path.isdir(archive), f"cannot create {archive}")
