"""What a cluster of another system offers, so that it can be started, broken and judged."""

from __future__ import annotations

import abc
import random
import shutil
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Protocol, Self

from comity.chaos.cluster import NotConverged
from comity.chaos.faults import FAMILIES, Families
from comity.chaos.network import Endpoint, Loopback, Network
from comity.chaos.servers import Server, Servers
from comity.ops.processes import wait_until

START_TIMEOUT_S = 60.0
ANSWER_TIMEOUT_S = 2


class Unusable(ValueError):
    """A target cannot be run here, or not with these settings; the text says what to do."""


class Connection(Protocol):
    """One client's way to one node. It never sends anything twice, gives up after `ANSWER_TIMEOUT_S`, and
    raises ConnectionError when it has no answer."""

    def get(self, key: str) -> str | None:
        """The value, if the key has one."""

    def set(self, key: str, value: str) -> None:
        """Returns when the write is acknowledged."""

    def swap(self, key: str, old: str, new: str) -> bool:
        """Write new if the value is old, in one step; whether it was."""

    def close(self) -> None:
        """Also after an error."""


class Member(Server):
    """One server of a target. Clients reach it at `host` and `port`."""

    def __init__(self, endpoint: Endpoint, directory: Path) -> None:
        self.host, self.port = endpoint.host, endpoint.redis_port
        self.data = directory / f"node-{endpoint.node}"
        super().__init__(endpoint, (), self.data.with_suffix(".log"), directory)
        self._starting = threading.Lock()
        self._retired = False

    def start(self) -> None:
        """Start it unless it runs or is retired."""
        with self._starting:
            if not self._retired:
                super().start()

    def retire(self) -> None:
        """Never start again: after a second Ctrl-C the nemesis is still at work while the cluster closes."""
        with self._starting:
            self._retired = True


class Target(Servers):
    """So many servers on free ports, with their data and logs in a temporary folder.

    Inside `with Etcd(3) as etcd:` they serve. Afterwards nothing runs on, and the folder is gone unless
    `keep` was set.
    """

    choices: ClassVar[Mapping[str, Sequence[str]]] = {}
    """Each setting and its values, the default first."""
    member: ClassVar[type[Member]] = Member
    nodes: list[Member]

    def __init__(self, nodes: int = 3, network: Network | None = None, /, **settings: str) -> None:
        for name, value in settings.items():
            if value not in self.choices.get(name, ()):
                offered = ", ".join(f"{each}={'|'.join(values)}" for each, values in self.choices.items())
                raise Unusable(f"{name}={value} is not a setting of this target: choose from {offered}")
        if missing := self.missing():
            raise Unusable(missing)
        self.settings = {name: values[0] for name, values in self.choices.items()} | settings
        numbers = range(1, nodes + 1)
        self.network = network or Loopback(numbers)
        self.keep = False
        self.directory = Path(tempfile.mkdtemp(prefix="comity-target-"))
        self.nodes = [self.member(self.network.endpoint(number), self.directory) for number in numbers]

    @classmethod
    @abc.abstractmethod
    def missing(cls) -> str:
        """What is not installed and how to get it; empty when the servers can be started."""

    @property
    @abc.abstractmethod
    def url(self) -> str:
        """How an application names the cluster."""

    @abc.abstractmethod
    def version(self) -> str:
        """The name and version of the installed program."""

    @abc.abstractmethod
    def start(self) -> None:
        """Give each node its command line and start it for the first time."""

    @abc.abstractmethod
    def serves(self, node: Member) -> bool:
        """Whether the node takes its part in the cluster."""

    @abc.abstractmethod
    def connect(self, draw: random.Random, reader: bool) -> Connection:
        """Connect to a fitting node, or raise ConnectionError. A reader reads where and how the settings say;
        any other client writes, and reads in the strongest way there is."""

    @classmethod
    def faults(cls) -> Families:
        """What `--faults` chooses from. `restore` undoes them."""
        return {name: FAMILIES[name] for name in ("kill", "pause", "cut")}

    def wait_ready(self, timeout_s: float = START_TIMEOUT_S, nodes: Sequence[Member] = ()) -> None:
        """Wait until the nodes (all by default) serve; NotConverged or ProcessFailed when one does not."""
        late = list(nodes or self.nodes)

        def ready() -> bool:
            for node in late:
                node.expect_running()
            late[:] = [node for node in late if not self.serves(node)]
            return not late

        try:
            wait_until(ready, timeout_s, "", pause_s=0.1)
        except TimeoutError:
            raise NotConverged(
                f"{late[0].name} was not ready within {timeout_s:g} s\n{late[0].tail()}"
            ) from None

    def close(self) -> None:
        """End every server and, unless it is kept, remove the folder."""
        for node in self.nodes:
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
