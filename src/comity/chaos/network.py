"""Networks for test clusters: loopback, or one network namespace per node so that links can be cut.

With `Namespaces`, each node has its own network stack, connected to the others by a bridge:

    this host ── bridge ─┬─ veth ── node 1 (10.N.0.11)
                         ├─ veth ── node 2 (10.N.0.12)
                         └─ veth ── node 3 (10.N.0.13)

The link from A to B is cut by dropping packets from A's address inside B's namespace. Each direction is cut
separately, and neither side is notified. Clients connect from the host over the bridge and are never
partitioned.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol

from comity.chaos.ports import choosing_addresses
from comity.chaos.ports import free_ports as free_ports  # noqa: PLC0414 - a released name

NAME_PREFIX = "comity"
"""The name prefix of every namespace and interface. The creator's process ID follows it."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The host and ports on which one node listens."""

    node: int
    host: str
    redis_port: int
    peer_port: int
    admin_port: int

    @property
    def redis_address(self) -> str:
        return f"{self.host}:{self.redis_port}"

    @property
    def peer_address(self) -> str:
        return f"{self.host}:{self.peer_port}"

    @property
    def admin_address(self) -> str:
        return f"{self.host}:{self.admin_port}"


class CannotCutLinks(RuntimeError):
    """Network links cannot be cut on this machine or by this user. The message says what is missing."""


class Network(Protocol):
    """The addresses of a test cluster's nodes, and the links between them."""

    can_cut_links: bool
    """Whether links can be cut."""

    def endpoint(self, node: int) -> Endpoint:
        """Return the endpoint of a node (1 to N)."""

    def command_prefix(self, node: int) -> list[str]:
        """Return the arguments to prepend to a command so that it runs in the node's network."""

    def cut(self, source: int, target: int) -> None:
        """Drop all packets from `source` to `target`. This is idempotent."""

    def heal(self) -> None:
        """Restore every link."""

    def close(self) -> None:
        """Release the network's resources."""


class Loopback:
    """A network with all nodes on free ports of 127.0.0.1. Links cannot be cut."""

    can_cut_links = False

    def __init__(self, nodes: Iterable[int]) -> None:
        numbers = list(nodes)
        ports = free_ports(3 * len(numbers))
        self._endpoints = {
            node: Endpoint(node, "127.0.0.1", *ports[3 * place : 3 * place + 3])
            for place, node in enumerate(numbers)
        }

    def endpoint(self, node: int) -> Endpoint:
        return self._endpoints[node]

    def command_prefix(self, node: int) -> list[str]:
        return []

    def cut(self, source: int, target: int) -> None:
        raise CannotCutLinks("cannot cut links on the loopback interface")

    def heal(self) -> None:
        """Do nothing, because links are never cut."""

    def close(self) -> None:
        """Do nothing, because there are no resources to release."""


class Namespaces:
    """A network namespace for each node and a bridge between them; needs Linux, root, ip and iptables."""

    can_cut_links = True

    def __init__(self, nodes: Iterable[int]) -> None:
        """Create the namespaces and the bridge. On failure, clean up and raise `CannotCutLinks`."""
        self._nodes = tuple(nodes)
        _require_tools()
        remove_abandoned()
        self._pid_hex = f"{os.getpid():x}"
        self._bridge = f"{NAME_PREFIX}{self._pid_hex}"
        self._cut_links: set[tuple[int, int]] = set()
        try:
            with choosing_addresses():  # The subnet looks unused until the bridge has its address.
                self._subnet = _unused_subnet()
                self._build()
        except BaseException:
            self.close()
            raise

    def _build(self) -> None:
        _run("ip", "link", "add", self._bridge, "type", "bridge")
        _run("ip", "addr", "add", f"{self._subnet}.1/24", "dev", self._bridge)
        _run("ip", "link", "set", self._bridge, "up")
        for node in self._nodes:
            name = self._namespace(node)
            outside, inside = f"{NAME_PREFIX}{self._pid_hex}v{node}", f"c{self._pid_hex}p{node}"
            _run("ip", "netns", "add", name)
            _run("ip", "link", "add", outside, "type", "veth", "peer", "name", inside)
            _run("ip", "link", "set", inside, "netns", name)
            _run("ip", "link", "set", outside, "master", self._bridge, "up")
            _run("ip", "-n", name, "addr", "add", f"{self._host(node)}/24", "dev", inside)
            _run("ip", "-n", name, "link", "set", inside, "up")
            _run("ip", "-n", name, "link", "set", "lo", "up")
            self._iptables(node, "-L", "INPUT", "-n")

    def _namespace(self, node: int) -> str:
        return f"{NAME_PREFIX}-{self._pid_hex}-{node}"

    def _iptables(self, node: int, *arguments: str) -> None:
        _run("ip", "netns", "exec", self._namespace(node), "iptables", "-w", *arguments)

    def endpoint(self, node: int) -> Endpoint:
        """Return the node's own address on the bridge. All nodes use the same ports."""
        return Endpoint(node, self._host(node), 7001, 7101, 7201)

    def _host(self, node: int) -> str:
        return f"{self._subnet}.{10 + node}"

    def command_prefix(self, node: int) -> list[str]:
        """Return a prefix that runs a command in the node's namespace, without changing its process ID."""
        return ["ip", "netns", "exec", self._namespace(node)]

    def cut(self, source: int, target: int) -> None:
        """Add an iptables rule to the target's namespace that drops packets from the source."""
        if (source, target) not in self._cut_links:
            self._cut_links.add((source, target))
            self._iptables(target, "-I", "INPUT", "-s", self._host(source), "-j", "DROP")

    def heal(self) -> None:
        """Flush the iptables INPUT rules of every namespace in which a link was cut."""
        for target in sorted({target for _, target in self._cut_links}):
            self._iptables(target, "-F", "INPUT")
        self._cut_links.clear()

    def close(self) -> None:
        """Remove the namespaces, veth pairs and bridge, ignoring errors."""
        _remove_namespaces(self._pid_hex)


def remove_abandoned() -> None:
    """Remove the namespaces and interfaces left by processes that were killed before they could clean up."""
    listed = _output_of("ip", "netns", "list")
    labels = set(re.findall(rf"^{NAME_PREFIX}-([0-9a-f]+)-\d+", listed, re.MULTILINE))
    listed = _output_of("ip", "-o", "link")
    labels |= set(re.findall(rf"^\d+: {NAME_PREFIX}([0-9a-f]+)(?:v\d+)?[@:]", listed, re.MULTILINE))
    for label in sorted(labels):
        if not os.path.exists(f"/proc/{int(label, 16)}"):
            _remove_namespaces(label)


def _remove_namespaces(label: str) -> None:
    """Remove the veth pairs, namespaces and bridge of the process whose ID in hex is `label`."""
    for name in re.findall(
        rf"^\d+: ({NAME_PREFIX}{label}v\d+)[@:]", _output_of("ip", "-o", "link"), re.MULTILINE
    ):
        _output_of("ip", "link", "del", name)
    for name in re.findall(rf"^({NAME_PREFIX}-{label}-\d+)", _output_of("ip", "netns", "list"), re.MULTILINE):
        _output_of("ip", "netns", "del", name)
    _output_of("ip", "link", "del", f"{NAME_PREFIX}{label}")


def _output_of(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def _require_tools() -> None:
    if not sys.platform.startswith("linux"):
        raise CannotCutLinks(f"cutting links needs Linux network namespaces; this is {sys.platform}")
    if os.geteuid() != 0:
        raise CannotCutLinks("cutting links needs root: run with sudo, or omit --cut-links")
    missing = [tool for tool in ("ip", "iptables") if shutil.which(tool) is None]
    if missing:
        packages = {"ip": "iproute2", "iptables": "iptables"}
        raise CannotCutLinks(
            f"cutting links needs {' and '.join(missing)}, not found in PATH; "
            f"on Debian: apt-get install {' '.join(packages[tool] for tool in missing)}"
        )


def _unused_subnet() -> str:
    taken = _output_of("ip", "-o", "-4", "addr")
    taken += _output_of("ip", "route")
    for number in range(213, 250):
        if f"10.{number}." not in taken:
            return f"10.{number}.0"
    raise CannotCutLinks("no unused network found between 10.213.0.0/24 and 10.249.0.0/24")


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        output = (done.stderr or done.stdout).strip()
        raise CannotCutLinks(f"`{' '.join(command)}` failed: {output or f'exit code {done.returncode}'}")
