"""An in-memory cluster with a Byzantine keyspace `vault` and real signatures."""

from typing import Any

import msgspec
from msgspec.structs import replace
from tests.support.memory_cluster import Cluster
from tests.support.replies import ReplyParser

from comity.node.groups.log.byzantine import ByzantineReplica
from comity.node.runtime.config import HostConfig, NodeLimits
from comity.protocols.byzantine.charter import ORIGINAL_FORMAT, Charter, Replica, write_charters
from comity.protocols.byzantine.client import BftClient
from comity.protocols.byzantine.signatures import public_key_of
from comity.simulator.byzantine.charters import SMALL_LOG_OPTIONS, signing_key_of

OPERATOR, CLIENT = signing_key_of("operator"), signing_key_of("client")


def replicas(*nodes: int, open_: bool = False) -> dict[int, Replica]:
    return {
        node: Replica(public_key_of(signing_key_of(node)), f"host{node}:1", f"host{node}:2", open_)
        for node in nodes
    }


class ByzantineCluster(Cluster):
    """A cluster whose nodes 1 to 4 replicate `vault`, with limits so small that logs compact constantly."""

    def __init__(
        self, count: int = 4, open_: bool = False, charter_format: int = ORIGINAL_FORMAT, **more: Any
    ) -> None:
        first = Charter(
            name="vault",
            identity=bytes(32),
            operator=public_key_of(OPERATOR),
            replicas=replicas(1, 2, 3, 4, open_=open_),
            clients={"app": public_key_of(CLIENT)},
            options=SMALL_LOG_OPTIONS,
        )
        self.versions = [first.in_format(charter_format).signed(OPERATOR)]
        self.charters_only = False
        self.asking = self.session(b"first")
        super().__init__(count, bounds=NodeLimits(log_bytes=16 << 10, segment_bytes=8 << 10), **more)

    def configured(self, config: HostConfig) -> HostConfig:
        charters, key = (write_charters(self.versions),), signing_key_of(config.node)
        return replace(config, charters=charters, signing_key=key, charters_only=self.charters_only)

    def log(self, node: int) -> ByzantineReplica:
        return self.hosts[node].byzantine_replicas[0]

    def session(self, name: bytes, secret: bytes = CLIENT) -> BftClient:
        return BftClient(self.versions[-1], secret, name)

    def amend(self, **fields: Any) -> bytes:
        """Sign the next version of the charter, and return it encoded for COMITY.CHARTER."""
        self.versions.append(
            replace(self.versions[-1], version=len(self.versions) + 1, **fields).signed(OPERATOR)
        )
        self.asking.charter = self.versions[-1]
        return msgspec.json.encode(self.versions[-1])

    def order(self, *commands: str, asking: BftClient | None = None) -> bytes | None:
        """Send a signed request to all nodes, and return the reply that enough replicas confirm, or None."""
        asking = asking or self.asking
        args = tuple(asking.order([each.encode().split() for each in commands]))
        connections = {node: self.connect(node) for node in self.hosts}
        for node, connection in connections.items():
            self.send(node, connection, args)
        for _ in range(300):
            for node, connection in connections.items():
                reply = ReplyParser().feed(self.received(node, connection)).take()
                if isinstance(reply, bytes) and (confirmed := asking.on_reply(reply)):
                    return None if confirmed.replies is None else b"".join(confirmed.replies)
            self.run(10)
        return None

    def restart_all(self) -> None:
        nodes = list(self.hosts)
        for node in nodes:
            self.kill(node)
        for node in nodes:
            self.start(node)
