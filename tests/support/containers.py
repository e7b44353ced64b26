"""A stand-in for a container engine, which runs the commands of deploy/ unchanged.

A container is a process of the image's user in a network namespace and a root directory of its own. It can
write only to its volumes, and has only the variables of the Dockerfile and of its definition. This checkout
takes the place of the installed package, and a shared hosts file takes the place of DNS. All namespaces are
connected to a bridge in a further namespace, so nothing reaches the machine's own network.
"""

import itertools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

DEPLOY = Path(__file__).parents[2] / "deploy"
COMMAND_TIMEOUT_S = 60
SYSTEM_DIRECTORIES = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/proc", "/dev")


class Image:
    """What deploy/Dockerfile says about running a container."""

    def __init__(self) -> None:
        text = (DEPLOY / "Dockerfile").read_text().replace("\\\n", " ").rpartition("\nFROM ")[2]
        lines = dict(re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE))
        self.environment = dict(word.split("=", 1) for word in lines["ENV"].split())
        self.user = lines["USER"]
        self.entrypoint, self.command = json.loads(lines["ENTRYPOINT"]), json.loads(lines["CMD"])
        self.health_check = json.loads(lines["HEALTHCHECK"].partition(" CMD ")[2])
        self.scripts = re.findall(r"deploy/(\S+)", lines["COPY"])
        self.own_directories = re.findall(r" (/\S+)", lines["RUN"].partition("install --directory")[2])


@dataclass
class Container:
    """A container's definition. `mounts` maps a path inside it to a directory and whether it is read-only."""

    command: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    mounts: Mapping[str, tuple[Path, bool]] = field(default_factory=dict)
    user: str = ""
    has_read_only_root: bool = False
    inside: subprocess.Popen[bytes] | None = None
    """The running container that this command enters. Only tests/image shares its processes."""


@dataclass
class Sandbox:
    """A network namespace, which the containers of one pod share."""

    namespace: str
    address: str


class Engine:
    """Creates sandboxes with IPv4 or IPv6 addresses, and runs containers in them."""

    def __init__(self, directory: Path, *, ipv6: bool) -> None:
        self.directory, self.ipv6, self.image = directory, ipv6, Image()
        self.user_id = int(self.image.user.partition(":")[0])
        self._numbers = itertools.count(1)
        self._namespaces: list[str] = []
        self._processes: list[subprocess.Popen[bytes]] = []
        self._addresses: dict[str, str] = {}
        self._publishing = threading.Lock()

    def open(self) -> None:
        """Create the bridge and the image's own files."""
        self.hub = self._new_sandbox()
        self._ip(self.hub, "link add eth0 up type bridge")
        self._assign_address(self.hub)
        etc, programs = self.directory / "image/etc", self.directory / "image/opt/comity/bin"
        for path in (etc, programs):
            path.mkdir(parents=True)
        (etc / "nsswitch.conf").write_text("hosts: files\n")
        (etc / "host.conf").write_text("multi on\n")
        for name, words in (("python", ""), ("comity", "-m comity")):
            (programs / name).write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {words} "$@"\n')
            (programs / name).chmod(0o755)
        for name in self.image.scripts:
            shutil.copy(DEPLOY / name, programs.parent)
        self.publish("localhost", "127.0.0.1")

    def close(self) -> None:
        """Kill the containers and remove the namespaces."""
        for process in self._processes:
            process.kill()
            process.wait()
        for namespace in self._namespaces:
            subprocess.call(["ip", "netns", "delete", namespace])

    # -- the network

    def _new_sandbox(self) -> Sandbox:
        number = next(self._numbers)
        address = f"fd00::{number}" if self.ipv6 else f"10.0.0.{number}"
        sandbox = Sandbox(f"comity-{os.getpid():x}-{number}", address)
        subprocess.run(["ip", "netns", "add", sandbox.namespace], check=True)
        self._namespaces.append(sandbox.namespace)
        self._ip(sandbox, "link set lo up")
        return sandbox

    def _ip(self, sandbox: Sandbox, command: str) -> None:
        subprocess.run(["ip", "-n", sandbox.namespace, *command.split()], check=True)

    def _assign_address(self, sandbox: Sandbox) -> None:
        self._ip(sandbox, f"address add {sandbox.address}/{'64 nodad' if self.ipv6 else '24'} dev eth0")
        self._ip(sandbox, "link set eth0 up")

    def sandbox(self) -> Sandbox:
        """Return a new sandbox, with an address that has not been used before."""
        sandbox = self._new_sandbox()
        port = "port" + sandbox.namespace.rpartition("-")[2]
        self._ip(self.hub, f"link add {port} up master eth0 type veth peer eth0 netns {sandbox.namespace}")
        self._assign_address(sandbox)
        return sandbox

    def disconnect(self, sandbox: Sandbox) -> None:
        """Take a sandbox off the network, so that packets to its address get no answer."""
        self._ip(sandbox, "link delete eth0")

    def publish(self, name: str, address: str) -> None:
        """Make a name resolve to an address in all containers."""
        with self._publishing:
            self._addresses[name] = address
            draft = self.directory / "image/etc/hosts.new"
            draft.write_text("".join(f"{address} {name}\n" for name, address in self._addresses.items()))
            draft.replace(draft.with_suffix(""))

    def http_status(self, sandbox: Sandbox, scheme: str, port: int, path: str, timeout_s: float) -> int:
        """Send a request as kubelet does, without credentials or a CA. Return the status, or 0 for none."""
        host = f"[{sandbox.address}]" if self.ipv6 else sandbox.address
        curl = ["curl", "--silent", "--insecure", "--globoff", "--noproxy", "*", "--output", os.devnull]
        curl += [
            "--max-time",
            str(timeout_s),
            "--write-out",
            "%{http_code}",
            f"{scheme}://{host}:{port}{path}",
        ]
        command = ["ip", "netns", "exec", self.hub.namespace, *curl]
        return int(subprocess.run(command, capture_output=True, check=False).stdout)

    # -- containers

    def volume(self, name: str, owner: tuple[int, int], mode: int) -> Path:
        """Return a volume's directory. The owner and the mode apply only if it is new."""
        path = self.directory / "volumes" / name
        if not path.exists():
            path.mkdir(parents=True)
            os.chown(path, *owner)
            path.chmod(mode)
        return path

    def command_line(self, sandbox: Sandbox, container: Container) -> list[str]:
        # The mounts exist only in the mount namespace that `ip netns exec` creates for the process.
        root = self.directory / "root"
        root.mkdir(exist_ok=True)
        python = {sys.prefix, sys.base_prefix, *(path for path in sys.path if os.path.isabs(path))}
        shared = [path for path in (*SYSTEM_DIRECTORIES, *sorted(python)) if os.path.isdir(path)]
        mounts = {path: (Path(path), False) for path in shared}
        mounts |= {f"/{name}": (self.directory / "image" / name, True) for name in ("etc", "opt/comity")}
        mounts |= container.mounts
        steps = [["mount", "-t", "tmpfs", "-o", "mode=755", "root", str(root)]]
        # Parents come first, or a volume at /tmp would hide a checkout below it.
        for path, (source, read_only) in sorted(mounts.items()):
            steps.append(["mkdir", "-p", f"{root}{path}"])
            steps.append(["mount", "-o", "bind,ro" if read_only else "rbind", str(source), f"{root}{path}"])
        script = "".join(f"{shlex.join(step)}\n" for step in steps) + 'exec "$@"'
        variables = [
            f"{name}={value}" for name, value in {**self.image.environment, **container.environment}.items()
        ]
        enter = [
            "chroot",
            f"--userspec={container.user or self.image.user}",
            "--groups=",
            str(root),
            "env",
            "-i",
            *variables,
        ]
        return [
            "ip",
            "netns",
            "exec",
            sandbox.namespace,
            "sh",
            "-ec",
            script,
            "sh",
            *enter,
            *container.command,
        ]

    def start(self, sandbox: Sandbox, container: Container) -> subprocess.Popen[bytes]:
        """Start a container in the background. Its output goes to that of the test."""
        self._processes.append(subprocess.Popen(self.command_line(sandbox, container)))
        return self._processes[-1]

    def run(self, sandbox: Sandbox, container: Container) -> subprocess.CompletedProcess[str]:
        """Run a container to its end."""
        command = self.command_line(sandbox, container)
        return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False)

    def output(self, sandbox: Sandbox, container: Container) -> str:
        """Run a container that must succeed, and return what it printed."""
        done = self.run(sandbox, container)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout
