"""The cost of Byzantine fault tolerance: `byzantine` against `raft`, alternating on the same four nodes."""

import json
import socket
import timeit
from collections.abc import Callable
from contextlib import closing
from statistics import median
from typing import Any

from benchmarks.load import VALUE_BYTES, redis_benchmark_command
from comity.chaos.cluster import Cluster, Node
from comity.client.verifier import Verifier, load_quorum
from comity.ops.charter import create_charter
from comity.protocols.byzantine import signatures

NODES = 4
NAME = "vault"
SIGNED, CHECKED = 2 * NODES + 1, 5 * NODES - 1
"""The minimum signatures made and verified per block, over all replicas.

Each replica signs two votes and verifies four. The request is signed once and verified by the other replicas.
"""


def run(rounds: int, seconds: float, log: Callable[[str], None]) -> dict[str, Any]:
    """Return each mode's SET throughput with 64 clients, its ratio to Raft's, and the CPU spent on
    signatures.
    """
    with Cluster(NODES) as cluster:
        directory = cluster.directory / "charters"
        charter = create_charter(directory, NAME, cluster.members, open_=True)
        for node in cluster.nodes:
            node.command += ["--charters", str(directory)]
        cluster.start()
        leader, listener = cluster.wait_leader(), socket.create_server(("127.0.0.1", 0))
        port = leader.endpoint.host, leader.endpoint.redis_port
        ways = {
            "raft": (port, "key"),
            "byzantine": (port, NAME),
            "trusting no node": (listener.getsockname(), NAME),
        }
        rates: dict[str, list[float]] = {way: [3000.0] for way in ways}
        per_block = []
        with closing(Verifier(load_quorum(charter, directory / "client-app.key", 5.0), listener)):
            for _ in range(1 + rounds):
                for way, (address, prefix) in ways.items():
                    words = ["SET", f"{prefix}:__rand_int__", "x" * VALUE_BYTES]
                    count, before = int(seconds * rates[way][-1]), _height(leader)
                    rates[way].append(redis_benchmark_command(address, words, count).per_second)
                    if way == "byzantine":
                        per_block.append(count / (_height(leader) - before))
    found: dict[str, Any] = {}
    for way, all_rates in rates.items():
        ratio = median(ours / raft for ours, raft in zip(all_rates[2:], rates["raft"][2:], strict=True))
        found[way] = {"per_second": median(all_rates[2:]), "ratio": ratio}
        log(f"  {way}: {found[way]['per_second']:,.0f} SET/s, {ratio:.2f} of raft's")
    sign_s, check_s = _signatures()
    block_s = SIGNED * sign_s + CHECKED * check_s
    found["signing_cores"] = block_s * found["byzantine"]["per_second"] / median(per_block)
    log(
        f"  signing takes {1e6 * sign_s:.0f} µs, verifying {1e6 * check_s:.0f} µs: "
        f"{1e3 * block_s:.1f} ms for a block"
    )
    log(
        f"  of {median(per_block):.0f} commands on all replicas together, "
        f"{found['signing_cores']:.2f} of a core"
    )
    return found


def _height(node: Node) -> int:
    with node.client() as client:
        return int(json.loads(client.execute_command("COMITY.STATUS"))["groups"][NAME]["commit"])


def _signatures() -> tuple[float, float]:
    """Return the seconds needed to make one signature and to verify it."""
    secret = digest = bytes(32)
    key, signature = signatures.public_key_of(secret), signatures.sign(secret, digest)
    return (
        timeit.timeit(lambda: signatures.sign(secret, digest), number=1000) / 1000,
        timeit.timeit(lambda: signatures.is_signed(key, digest, signature), number=1000) / 1000,
    )
