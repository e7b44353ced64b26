"""Plans the rollback part of a seed: whose disks are copied, what they then forget, and who can notice."""

from collections.abc import Iterator
from typing import NamedTuple

from comity.replica import SeededRng
from comity.simulator.runtime.volume import COPY_DISK, ROLLBACK
from comity.simulator.settings import Case, Fault, Settings

VOTER, GATEWAY, CLUSTER, LONE_NODE = "a voter", "a gateway", "the whole cluster", "a lone node"
PROXY = "a gateway that only proxies"
"""No replica of this node has any trace of its writes."""
VOTERS, GATEWAY_NODE = (1, 2, 3), 4
LIFE_MS = 900
"""Enough time for a node to start and to write."""
CATCH_UP_MS = 150
"""Enough time for two connected voters to get each other's log entries."""
RESTARTS = 60


class Story(NamedTuple):
    victim: str
    is_hidden: bool = False
    """See `Settings.hides_rollbacks`."""
    upgrades: bool = False
    """Whether the copy is older than an upgrade of the cluster."""


STORIES = (
    *(Story(VOTER, is_hidden=True), Story(GATEWAY, is_hidden=True), Story(CLUSTER)),
    *(Story(VOTER, is_hidden=True, upgrades=True), Story(VOTER), Story(GATEWAY)),
    *(Story(VOTER, is_hidden=True), Story(CLUSTER), Story(LONE_NODE)),
    *(Story(PROXY, is_hidden=True), Story(VOTER, upgrades=True)),
)
"""Seeds take these in turn."""


def rollback_case(seed: int) -> Case:
    """Return the case of a seed. Its faults begin once the cluster is at rest."""
    stream, story = SeededRng(seed, "rollbacks"), STORIES[seed % len(STORIES)]
    faults = tuple(_faults(stream, story))
    return Case(
        seed=seed,
        nodes={GATEWAY: GATEWAY_NODE, PROXY: GATEWAY_NODE, LONE_NODE: 1}.get(story.victim, len(VOTERS)),
        duration_ms=max(int(each.at_ms) + each.duration_ms for each in faults) + LIFE_MS,
        settings=Settings(
            gateways=(GATEWAY_NODE,) if story.victim in (GATEWAY, PROXY) else (),
            earlier=VOTERS if story.upgrades else (),
            hides_rollbacks=story.is_hidden,
            fast_path=stream.pick((0.0, 1.0)),
            listeners=False,
        ),
        faults=faults,
        rollback=story.victim,
    )


def _faults(stream: SeededRng, story: Story) -> Iterator[Fault]:
    one_node = {VOTER: stream.pick(VOTERS), GATEWAY: GATEWAY_NODE, PROXY: GATEWAY_NODE, LONE_NODE: 1}
    nodes = VOTERS if story.victim == CLUSTER else (one_node[story.victim],)
    at_ms, is_stopped = stream.between(20, 200), stream.chance(0.5)
    for node in stream.shuffled(list(nodes)):
        if is_stopped:
            yield Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=2)
        yield Fault(at_ms=at_ms + 1, kind=COPY_DISK, nodes=(node,))
        at_ms += stream.pick((3, 60, LIFE_MS))
    if story.upgrades:
        for node in VOTERS:
            yield Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=2)
            yield Fault(at_ms=at_ms, kind="upgrade", nodes=(node,))
        yield Fault(at_ms=at_ms + LIFE_MS, kind="finalize", nodes=nodes)
        at_ms += LIFE_MS + CATCH_UP_MS
    for _ in range(stream.pick((0, 0, 1) if story.upgrades else (0, 1, 1, 2))):
        yield Fault(at_ms=at_ms, kind="crash", nodes=(stream.pick(nodes),), duration_ms=20)
        at_ms += LIFE_MS
    down_ms = stream.pick((CATCH_UP_MS, 4 * CATCH_UP_MS))
    yield Fault(at_ms=at_ms, kind=ROLLBACK, nodes=nodes, duration_ms=down_ms, amount=stream.below(2))
    if story.victim in (VOTER, GATEWAY) and down_ms > CATCH_UP_MS:  # The others forget what was in memory.
        for node in sorted(set(VOTERS).difference(nodes)):
            yield Fault(at_ms=at_ms + down_ms - CATCH_UP_MS, kind="crash", nodes=(node,), duration_ms=20)
    if story == Story(VOTER):
        yield from _chances_for_a_copy(stream, nodes[0], at_ms + down_ms + CATCH_UP_MS)


def _chances_for_a_copy(stream: SeededRng, victim: int, at_ms: int) -> Iterator[Fault]:
    """Restart a copy so often that it writes as much as it has lost, or take another voter away."""
    if stream.chance(0.3):
        for number in range(RESTARTS):
            yield Fault(at_ms=at_ms + 20 * number, kind="crash", nodes=(victim,), duration_ms=2)
    else:
        other = stream.pick([node for node in VOTERS if node != victim])
        yield Fault(at_ms=at_ms + LIFE_MS, kind="crash", nodes=(other,), duration_ms=LIFE_MS)
