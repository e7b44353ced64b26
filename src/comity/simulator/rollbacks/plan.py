"""Plans the rollback part of a seed: whose disks are copied, what they then forget, and who can notice."""

from __future__ import annotations

from comity.replica import SeededRng
from comity.simulator.runtime.volume import COPY_DISK, ROLLBACK
from comity.simulator.settings import Case, Fault, Settings

VOTER, GATEWAY, CLUSTER, LONE_NODE = "a voter", "a gateway", "the whole cluster", "a lone node"
VICTIMS = (VOTER, GATEWAY, CLUSTER, VOTER, GATEWAY, CLUSTER, VOTER, LONE_NODE)
"""What is rolled back. Seeds take these in turn."""
VOTERS, GATEWAY_NODE = (1, 2, 3), 4
LIFE_MS = 900
"""Enough time for a node to start and to write."""
CATCH_UP_MS = 150
"""Enough time for two connected voters to get each other's log entries."""


def rollback_case(seed: int) -> Case:
    """Return the case of a seed. Its faults begin once the cluster is at rest."""
    stream, victim = SeededRng(seed, "rollbacks"), VICTIMS[seed % len(VICTIMS)]
    one_node = {VOTER: stream.pick(VOTERS), GATEWAY: GATEWAY_NODE, LONE_NODE: 1}
    nodes = VOTERS if victim == CLUSTER else (one_node[victim],)
    faults, at_ms = [], stream.between(20, 200)
    is_stopped = stream.chance(0.5)
    for node in stream.shuffled(list(nodes)):
        if is_stopped:
            faults.append(Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=2))
        faults.append(Fault(at_ms=at_ms + 1, kind=COPY_DISK, nodes=(node,)))
        at_ms += stream.pick((3, 60, LIFE_MS))
    for _ in range(stream.pick((0, 1, 1, 2))):
        faults.append(Fault(at_ms=at_ms, kind="crash", nodes=(stream.pick(nodes),), duration_ms=20))
        at_ms += LIFE_MS
    down_ms = stream.pick((CATCH_UP_MS, 4 * CATCH_UP_MS))
    faults.append(Fault(at_ms=at_ms, kind=ROLLBACK, nodes=nodes, duration_ms=down_ms, amount=stream.below(2)))
    if victim in (VOTER, GATEWAY) and down_ms > CATCH_UP_MS:  # The others forget what was only in memory.
        faults += [
            Fault(at_ms=at_ms + down_ms - CATCH_UP_MS, kind="crash", nodes=(node,), duration_ms=20)
            for node in VOTERS
            if node not in nodes
        ]
    return Case(
        seed=seed,
        nodes={GATEWAY: GATEWAY_NODE, LONE_NODE: 1}.get(victim, len(VOTERS)),
        duration_ms=at_ms + down_ms + LIFE_MS,
        settings=Settings(
            gateways=(GATEWAY_NODE,) if victim == GATEWAY else (),
            fast_path=stream.pick((0.0, 1.0)),
            listeners=False,
        ),
        faults=tuple(faults),
        rollback=victim,
    )
