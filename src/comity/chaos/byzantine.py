"""A chaos run with a Byzantine keyspace: the last node is malicious, and clients verify every reply."""

import os
import socket
from functools import cache

from comity.chaos.cluster import ENTRY_POINT, Cluster
from comity.client.verifier import Verifier, load_quorum
from comity.node.host import Host
from comity.node.runtime.turn import Turn
from comity.ops.charter import create_charter, double_votes, replica_statuses
from comity.replica import SeededRng
from comity.simulator.byzantine.attacker import PROTOCOL_ATTACKS, ProtocolAttacker

BYZANTINE_ENTRY_POINT = "comity.cli.byzantine_node"
BYZANTINE_KEYSPACE = "vault"
"""The name of the Byzantine keyspace."""
PROXY_COUNT = 3
"""The number of verifying proxies, each of which is one BFT client session."""
ATTACK_PERIOD_NS = 2_000_000_000
"""How long the attacker keeps one random set of attacks before it picks another."""


class ByzantineRun:
    """Configures a cluster, before it starts, with a Byzantine keyspace and one malicious node."""

    def __init__(self, cluster: Cluster) -> None:
        directory = cluster.directory / "charters"
        path = create_charter(directory, BYZANTINE_KEYSPACE, cluster.members)
        for node in cluster.nodes:
            node.command += ["--charters", str(directory)]
        *self.honest, self.attacker = cluster.nodes
        self.attacker.command[self.attacker.command.index(ENTRY_POINT)] = BYZANTINE_ENTRY_POINT
        listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(PROXY_COUNT)]
        quorums = [load_quorum(path, directory / "client-app.key", 5.0) for _ in listeners]
        self.charter = quorums[0].charter
        self.addresses: list[tuple[str, int]] = [listener.getsockname() for listener in listeners]
        """The addresses of the local proxies that verify the replicas' replies, like the one that
        `Client(trust="quorum")` runs internally.
        """
        self.verifiers = list(map(Verifier, quorums, listeners))

    def finish(self) -> tuple[str, list[str]]:
        """Return a sentence on whether the malicious node was caught voting twice, and a message for each
        honest node that was.

        Also kill the malicious node, so that the honest replicas can converge, and close the verifying
        proxies.
        """
        proofs = double_votes(self.charter, replica_statuses(self.charter))
        proof = proofs.pop(self.attacker.number, None)
        self.attacker.kill()
        for verifier in self.verifiers:
            verifier.close()
        caught = (
            f"its double vote at height {proof.first.height:,} was detected"
            if proof
            else "no evidence was recorded"
        )
        return f"{self.attacker.name} was Byzantine; {caught}", [
            f"honest node {node} voted twice" for node in proofs
        ]


@cache
def _attacker(host: Host) -> ProtocolAttacker:
    return ProtocolAttacker(
        host, SeededRng(os.getpid(), "traitor"), PROTOCOL_ATTACKS, {host.config.node: host.config.signing_key}
    )


def install_attacker() -> None:
    """Patch `Host.turn` so that the simulator's attacker alters the output of every node in this process."""
    honest = Host.turn

    def turn(host: Host) -> Turn:
        mood, traitor = SeededRng(host.context.now_ns // ATTACK_PERIOD_NS, "mood"), _attacker(host)
        traitor.misbehaviors = {"answer", *(lie for lie in PROTOCOL_ATTACKS if mood.chance(0.4))} - {"desert"}
        return traitor.tamper(honest(host))

    Host.turn = turn  # type: ignore[method-assign, assignment]
