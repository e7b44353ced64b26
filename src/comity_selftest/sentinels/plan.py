"""Plans the Sentinel part of a seed: a few changes, each of which ends before the next begins."""

from collections.abc import Iterator

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.settings import Case, Settings
from comity.simulator.simulation import Result

PARTITIONS = ("silence master", "silence follower", "silence minority", "silence gateway", "cut master")
"""A cut breaks connections after a while. Silence leaves them open, as a proxy does."""
OTHER_FAULTS = ("crash master", "pause master", "restart master", "estrange master")
"""An estranged node has lost only its links to the leader."""


def sentinel_case(seed: int) -> Case:
    """Return the Sentinel part of a seed. Consecutive seeds take the faults in turn."""
    stream = SeededRng(seed, "sentinels")
    faults = [each[seed % len(each)] for each in (PARTITIONS, OTHER_FAULTS)]
    steps = stream.shuffled([*faults, "move", "move", "resubscribe"])
    for step in ("unsubscribe some", "unsubscribe all"):
        steps.insert(SeededRng(seed, step).pick(list(range(len(steps) + 1))), step)
    if stream.chance(0.4):  # Nodes exchange heartbeats only once there is a second keyspace.
        steps.insert(0, "create")
    if "cut master" in faults:
        steps.append("strand")
    gateway = 6 if "silence minority" in faults else 4
    settings = Settings(gateways=(gateway,), fast_path=stream.pick((0.0, 1.0)), listeners=False)
    return Case(seed=seed, nodes=gateway, duration_ms=1000, settings=settings, sentinels=tuple(steps))


def fewer_changes(case: Case, _: Result) -> Iterator[Case]:
    """Yield the case without each of its steps."""
    for at in range(len(case.sentinels)):
        if rest := case.sentinels[:at] + case.sentinels[at + 1 :]:
            yield replace(case, sentinels=rest)
