"""Runs the commands of a documentation page on pretend machines.

A machine is a directory, which stands for its root and its working directory, and a loopback address. Only
paths, addresses and the placeholders in capitals are rewritten. An installer becomes a copy of its folder.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import redis
from tests.support.real_nodes import wait_for_ready_line

from comity.chaos.ports import free_ports
from comity.ops.processes import ServerProcess

PAGES = Path(__file__).parents[2] / "docs" / "operating"
BY_HAND = "../reference/deploy.md"
ADMINISTRATION = 0
"""The number of the administration machine. Every other machine has the number of its node."""
COMMAND_TIMEOUT_S = 60


def blocks(page: str, heading: str, language: str) -> list[str]:
    """Return the code blocks in one language between a heading and the next heading."""
    section = re.split(r"\n##+ ", (PAGES / page).read_text().split(f"## {heading}\n")[1])[0]
    return [textwrap.dedent(each) for each in re.findall(rf"```{language}\n(.*?) *```", section, re.DOTALL)]


def commands(page: str, heading: str) -> Iterator[tuple[int, str]]:
    """Yield a section's shell commands with their machines, which comments such as `# On node 2` name."""
    machine = ADMINISTRATION
    for line in "".join(blocks(page, heading, "sh")).splitlines():
        if line.startswith("# On "):
            machine = ADMINISTRATION if "administration" in line else int(line.removeprefix("# On node "))
        else:
            yield machine, line


def placeholders_in(output: str) -> dict[str, str]:
    """Return the values that a command has printed for the manual's placeholders."""
    patterns = {"TOKEN": r"--join-token ([\da-f.]{32,})", "ADMIN_PASSWORD": r"once\): (\S+)"}
    return {name: found[1] for name, pattern in patterns.items() if (found := re.search(pattern, output))}


class Site:
    """An administration machine and some nodes."""

    def __init__(self, directory: Path, nodes: int = 4) -> None:
        self.directory = directory
        self.ports = dict(zip(("6379", "6479", "6579", "6380", "6480", "6580"), free_ports(6), strict=True))
        self.placeholders: dict[str, str] = {}
        self.exported: dict[str, str] = {}
        """The variables that the commands have exported on the administration machine."""
        self.servers: dict[int, ServerProcess] = {}
        for machine in range(nodes + 1):
            for name in ("etc/comity-secrets", "var/lib/comity"):
                (self.root(machine) / name).mkdir(parents=True)

    def root(self, machine: int) -> Path:
        return self.directory / f"machine-{machine}"

    def rewrite(self, machine: int, text: str) -> str:
        text = re.sub(r"(?<![\w-])/(etc|var)/", lambda found: f"{self.root(machine)}{found[0]}", text)
        text = re.sub(r":(6[345](?:79|80))\b", lambda found: f":{self.ports[found[1]]}", text)
        text = text.replace("10.0.0.", "127.0.0.").replace("$PWD", str(self.root(machine)))
        return re.sub(r"\b[A-Z_]+\b", lambda found: self.placeholders.get(found[0], found[0]), text)

    def configure(self, node: int, text: str) -> None:
        (self.root(node) / "etc/comity.toml").write_text(self.rewrite(node, text))

    def _shell(self, machine: int, line: str) -> list[str]:
        line = self.rewrite(machine, line)
        return ["sh", "-c", re.sub(r"^comity ", f"exec {shlex.quote(sys.executable)} -m comity ", line)]

    def run(self, machine: int, line: str, *, fails: bool = False) -> str:
        """Run a command and return its output. A server that should start keeps running."""
        if line.startswith("export "):
            name, _, value = shlex.split(self.rewrite(machine, line))[1].partition("=")
            self.exported[name] = value
            return ""
        if found := re.match(r"comity-secrets/node-(\d)/install.sh (.*)root@", line):
            node, options = int(found[1]), found[2]
            self.install(node)
            return self.run(node, f"comity serve --config /etc/comity.toml {options}") if options else ""
        if line == "systemctl enable --now comity":
            line = "comity serve --config /etc/comity.toml"
        if line.startswith("comity serve") and not fails:
            self.start(machine, line)
            self.wait_until_ready(machine)
            return ""
        done = subprocess.run(
            self._shell(machine, line),
            cwd=self.root(machine),
            env=os.environ | (self.exported if machine == ADMINISTRATION else {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        output = done.stdout + done.stderr
        print(f"machine {machine}$ {line}\n{output}")
        assert bool(done.returncode) == fails
        assert "Traceback" not in output
        self.placeholders |= placeholders_in(output)
        return output

    def start(self, node: int, line: str = "comity serve --config /etc/comity.toml") -> None:
        root = self.root(node)
        self.servers[node] = ServerProcess(f"node {node}", self._shell(node, line), root / "log", root)
        self.servers[node].start()

    def log(self, node: int) -> str:
        return self.servers[node].output()

    def wait_until_ready(self, node: int) -> None:
        wait_for_ready_line(self.servers[node])

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self.servers[node].kill()

    def client(self, node: int, user: str = "admin", password: str = "") -> redis.Redis:
        return redis.Redis(
            f"127.0.0.{node}",
            self.ports["6379"],
            username=user,
            password=password or self.placeholders["ADMIN_PASSWORD"],
            ssl=True,
            ssl_ca_certs=str(self.root(ADMINISTRATION) / "comity-secrets/ca.crt"),
            socket_timeout=COMMAND_TIMEOUT_S,
            protocol=2,
        )

    def install(self, node: int) -> None:
        folder = self.root(ADMINISTRATION) / f"comity-secrets/node-{node}"
        shutil.copytree(folder, self.root(node) / "etc/comity-secrets", dirs_exist_ok=True)
        self.configure(node, (folder / "comity.toml").read_text())

    def _follow_deployment(self, *prefixes: str) -> None:
        for machine, line in commands(BY_HAND, "Installing by hand"):
            if line.startswith(prefixes):
                self.run(machine, line.partition(" --backup")[0])

    def provision(self) -> None:
        """Give three nodes their files, and start none."""
        self._follow_deployment("comity init", "comity-secrets/node-")

    def log_in(self) -> None:
        self._follow_deployment("export", "comity status")

    def deploy(self) -> None:
        """Start the cluster of the manual steps, without its backup."""
        self.provision()
        for node in (1, 2, 3):
            self.start(node)
        for node in (1, 2, 3):
            self.wait_until_ready(node)
        self.log_in()
