"""comity behind its etcd fronts, driven by the client of the etcd target.

Each front has an address of its own, so it can be cut off from the nodes, or keep its link to a node that is.
"""

import importlib.util
import random
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import ClassVar

from comity.chaos.cluster import ENTRY_POINT, Node, leader_of, serve_command
from comity.chaos.faults import Fault, FaultFamilies
from comity.chaos.network import Network
from comity.chaos.servers import Servers
from comity.chaos.targets.etcd import Client, gateway_request
from comity.chaos.targets.target import Connection, Member, Target
from comity.ops.login import Login
from comity.version import __version__

KEYSPACE = "etcd"


class ComityEtcd(Target):
    """A local comity cluster with one `comity etcd` for each node. Clients reach only the fronts."""

    setting_choices: ClassVar = {"reads": ("linearizable",)}
    endpoints_per_node = 2

    def __init__(self, nodes: int = 3, network: Network | None = None, /, **settings: str) -> None:
        super().__init__(nodes, network, **settings)
        self.fronts = [Member(self.network.endpoint(nodes + at.number), self.directory) for at in self.nodes]
        for node, front in zip(self.nodes, self.fronts, strict=True):
            front.name, front.log = f"front {node.number}", self.directory / f"front-{node.number}.log"

    @property
    def processes(self) -> Sequence[Member]:
        return [*self.nodes, *self.fronts]

    @classmethod
    def missing_dependency(cls) -> str:
        return (
            "" if importlib.util.find_spec("aetcd") else "aetcd is not installed: pip install 'comity[etcd]'"
        )

    @property
    def url(self) -> str:
        return "etcd://" + ",".join(f"{front.host}:{front.port}" for front in self.fronts)

    def version(self) -> str:
        return f"comity {__version__} behind {len(self.fronts)} etcd fronts"

    def start(self) -> None:
        """Start the nodes and the fronts. Each front lists its own node first."""
        members = [node.endpoint for node in self.nodes]
        options = ["--insecure"] if self.network.can_cut_links else []
        for place, (node, front) in enumerate(zip(self.nodes, self.fronts, strict=True)):
            serve = serve_command(node.endpoint, members, node.data, "rocksdb")
            node.command = [*self.network.command_prefix(node.number), *serve, *options]
            addresses = ",".join(each.redis_address for each in (*members[place:], *members[:place]))
            front.command = [
                *self.network.command_prefix(front.number),
                *(sys.executable, "-m", ENTRY_POINT, "etcd", "--url", f"redis://{addresses}"),
                *("--listen", f"{front.host}:{front.port}", "--keyspace", KEYSPACE, *options),
            ]
        for each in self.processes:
            each.start()

    def is_healthy(self, node: Member) -> bool:
        """Return whether a front serves a linearizable read, or a node is ready."""
        if node in self.fronts:
            return "header" in gateway_request(node, "kv/range", key="AA==")
        return _admin_port_of(node).healthy()

    def leader(self) -> Member | None:
        """Return the leader of the map's keyspace, if any."""
        awake = [_admin_port_of(node) for node in self.nodes if node.running and not node.paused]
        number = leader_of(awake, KEYSPACE)
        return next((node for node in self.nodes if node.number == number), None)

    def connect(self, rng: random.Random, reader: bool) -> Connection:
        """Connect to a random front."""
        return Client(rng.choice(self.fronts), serializable=False)

    @classmethod
    def faults(cls) -> FaultFamilies:
        """Return the faults of the nodes, each family with those of the fronts."""
        return {name: (*faults, *_FRONT_FAULTS[name]) for name, faults in super().faults().items()}


def _admin_port_of(node: Member) -> Node:
    return Node(node.endpoint, (), node.log, node.data, Login())


def _fronts(cluster: Servers) -> list[Member]:
    assert isinstance(cluster, ComityEtcd)
    return cluster.fronts


def _hit_one(action: Callable[[Member], None], cluster: Servers, rng: random.Random) -> str:
    front = rng.choice(_fronts(cluster))
    action(front)
    return front.name


def _kill_all(cluster: Servers, rng: random.Random) -> str:
    for front in _fronts(cluster):
        front.kill()
    return "all fronts"


def _cut_from_own_node(cluster: Servers, rng: random.Random) -> str:
    node, front = rng.choice(list(zip(cluster.nodes, _fronts(cluster), strict=True)))
    cluster.network.cut(node.number, front.number)
    cluster.network.cut(front.number, node.number)
    return f"{front.name} and {node.name} cannot reach each other"


def _drop_replies(cluster: Servers, rng: random.Random) -> str:
    front = rng.choice(_fronts(cluster))
    for node in cluster.nodes:
        cluster.network.cut(node.number, front.number)
    return f"{front.name} can send to the nodes but not receive"


def _isolate_with_leader(cluster: Servers, rng: random.Random) -> str:
    """The front has only the deposed leader to read from."""
    node = cluster.leader() or rng.choice(cluster.nodes)
    pair = (node, _fronts(cluster)[node.number - 1])
    for inside in pair:
        for outside in (each for each in cluster.processes if each not in pair):
            cluster.network.cut(inside.number, outside.number)
            cluster.network.cut(outside.number, inside.number)
    return f"{node.name} and {pair[1].name} alone"


_FRONT_FAULTS: FaultFamilies = {
    "kill": (
        Fault("kill -9 front", partial(_hit_one, Member.kill), (0.0, 4.0), weight=5),
        Fault("kill -9 all fronts", _kill_all, (0.0, 3.0)),
    ),
    "pause": (Fault("pause front", partial(_hit_one, Member.pause), (0.3, 5.0), weight=4),),
    "cut": (
        Fault("cut front from its node", _cut_from_own_node, (1.0, 8.0), weight=3),
        Fault("cut one way: deaf front", _drop_replies, (1.0, 6.0), weight=3),
        Fault("cut off leader and front", _isolate_with_leader, (1.0, 8.0), weight=3),
    ),
}
