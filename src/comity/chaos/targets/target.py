"""The interface for starting another system's cluster, injecting faults and connecting clients."""

import abc
import random
import shutil
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Protocol, Self

from comity.chaos.cluster import NotConverged
from comity.chaos.faults import FAULT_FAMILIES, FaultFamilies
from comity.chaos.network import Endpoint, Loopback, Network
from comity.chaos.servers import Server, Servers
from comity.ops.processes import wait_until

START_TIMEOUT_S = 60.0
ANSWER_TIMEOUT_S = 2


class Unusable(ValueError):
    """The system under test cannot run on this machine or with these settings. The message gives the fix."""


class Connection(Protocol):
    """A client connection to one node. It never retries, and raises `ConnectionError` if a request fails or
    gets no reply within `ANSWER_TIMEOUT_S`.
    """

    def get(self, key: str) -> str | None:
        """Return the key's value, or None if the key is absent."""

    def set(self, key: str, value: str) -> None:
        """Write a value and wait for the acknowledgement."""

    def swap(self, key: str, old: str, new: str) -> bool:
        """Atomically replace `old` with `new`, and return whether the comparison succeeded."""

    def close(self) -> None:
        """Close the connection. This must also work after an error."""


class Member(Server):
    """One server process of the system under test. Clients reach it at `host` and `port`."""

    def __init__(self, endpoint: Endpoint, directory: Path) -> None:
        self.host, self.port = endpoint.host, endpoint.redis_port
        self.data = directory / f"node-{endpoint.node}"
        """The server's data directory."""
        super().__init__(endpoint, (), self.data.with_suffix(".log"), directory)
        self._start_lock = threading.Lock()
        self._retired = False

    def start(self) -> None:
        """Start the server, unless it is running or `retire` has been called."""
        with self._start_lock:
            if not self._retired:
                super().start()

    def retire(self) -> None:
        """Prevent restarts. After a second Ctrl-C, the nemesis may still be running while the
        cluster closes.
        """
        with self._start_lock:
            self._retired = True


class Target(Servers):
    """A cluster of another system on free ports, with its data and logs in a temporary directory.

    `with Etcd(3) as etcd:` starts the servers and waits until they are healthy. Leaving the block stops them,
    and removes the directory unless `keep` is set.
    """

    setting_choices: ClassVar[Mapping[str, Sequence[str]]] = {}
    """The allowed values of each setting. The first is the default."""
    member_class: ClassVar[type[Member]] = Member
    endpoints_per_node: ClassVar[int] = 1
    """The network needs this many endpoints for each node. The nodes have the first ones."""
    nodes: list[Member]

    def __init__(self, nodes: int = 3, network: Network | None = None, /, **settings: str) -> None:
        for name, value in settings.items():
            if value not in self.setting_choices.get(name, ()):
                offered = ", ".join(
                    f"{each}={'|'.join(values)}" for each, values in self.setting_choices.items()
                )
                raise Unusable(f"{name}={value} is not a setting of this target: choose from {offered}")
        if missing := self.missing_dependency():
            raise Unusable(missing)
        self.settings = {name: values[0] for name, values in self.setting_choices.items()} | settings
        numbers = range(1, nodes + 1)
        self.network = network or Loopback(range(1, nodes * self.endpoints_per_node + 1))
        self.keep = False
        self.directory = Path(tempfile.mkdtemp(prefix="comity-target-"))
        self.nodes = [self.member_class(self.network.endpoint(number), self.directory) for number in numbers]

    @property
    def processes(self) -> Sequence[Member]:
        return self.nodes

    @classmethod
    @abc.abstractmethod
    def missing_dependency(cls) -> str:
        """Return installation advice for a missing dependency, or an empty string if none is missing."""

    @property
    @abc.abstractmethod
    def url(self) -> str:
        """The URL with which an application connects to the cluster."""

    @abc.abstractmethod
    def version(self) -> str:
        """Return the name and version of the installed server."""

    @abc.abstractmethod
    def start(self) -> None:
        """Give each node its command line and start it for the first time."""

    @abc.abstractmethod
    def is_healthy(self, node: Member) -> bool:
        """Return whether the node is a healthy member of the cluster."""

    @abc.abstractmethod
    def connect(self, rng: random.Random, reader: bool) -> Connection:
        """Connect to a suitable node, or raise `ConnectionError`.

        A read-only client (`reader`) reads as the target's `reads` setting says, for example from a standby.
        Other clients can write, and use the system's most consistent kind of read.
        """

    @classmethod
    def faults(cls) -> FaultFamilies:
        """Return the groups of faults that `--faults` can select for this system. `restore` undoes them."""
        return {name: FAULT_FAMILIES[name] for name in ("kill", "pause", "cut")}

    def wait_ready(self, timeout_s: float = START_TIMEOUT_S, nodes: Sequence[Member] = ()) -> None:
        """Wait until the given nodes (default: all) are healthy. Raise `NotConverged` or `ProcessFailed`
        otherwise.
        """
        late = list(nodes or self.processes)

        def ready() -> bool:
            for node in late:
                node.expect_running()
            late[:] = [node for node in late if not self.is_healthy(node)]
            return not late

        try:
            wait_until(ready, timeout_s, "", pause_s=0.1)
        except TimeoutError:
            raise NotConverged(
                f"{late[0].name} was not ready within {timeout_s:g} s\n{late[0].tail()}"
            ) from None

    def close(self) -> None:
        """Kill all servers and, unless `keep` is set, remove the directory."""
        for node in self.processes:
            node.retire()
            node.kill()
        if not self.keep:
            shutil.rmtree(self.directory, ignore_errors=True)

    def __enter__(self) -> Self:
        try:
            self.start()
            self.wait_ready()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
