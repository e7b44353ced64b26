"""Plans the rewind part of a seed: which nodes go back, and how far each history grows."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.runtime.volume import COPY_DISK, ROLLBACK
from comity.simulator.settings import Case, Fault, Rewind, Settings

UP, CUT_OFF, DOWN = "up", "cut off", "down"
SIZES = ((1, 1), (3, 3), (3, 2), (3, 2), (1, 1), (3, 3), (3, 2), (5, 3))
"""How many servers there are, and how many of them go back. Seeds take these in turn."""
MODES = ("raft", "chain", "raft", "primary-backup", "raft")
"""Seeds take these in turn too. Their number shares no factor with that of `SIZES`."""
SPLITS = (*[(False, False)] * 6, (True, False), (False, True), (True, True))
LEASE_MS = 610
"""A chain's lease, with room for drift. Its holder cannot notice a restore that takes less time."""
LONG_LOG_BYTES = 1 << 20
RECOVERY_MS = 30_000


def rewind_case(seed: int) -> Case:
    """Return the case of a seed. Its last node is a gateway."""
    stream = SeededRng(seed, "rewinds")
    servers, returning = SIZES[seed % len(SIZES)]
    nodes = tuple(sorted(stream.shuffled(list(range(1, servers + 1)))[:returning]))
    abandoned, compacts = stream.pick((4, 15, 40)), stream.chance(0.35)
    rewind = Rewind(
        replication=MODES[seed % len(MODES)],
        shards=stream.pick((1, 1, 2, 3)),
        abandoned_writes=abandoned,
        new_writes=stream.pick((0, abandoned // 3, abandoned, abandoned + 10, 2 * abandoned + 10)),
        filler_bytes=2_000 if compacts else 1,
        restarts=stream.chance(0.5),
        gateway=stream.pick((UP, CUT_OFF, DOWN)),
        voter=stream.pick((UP, CUT_OFF, CUT_OFF, DOWN, DOWN)),
        splits=SeededRng(seed, "splits").pick(SPLITS),
    )
    down_ms = stream.pick((20, 600, 3000))
    if rewind.replication == "chain" and down_ms > 20:
        rewind, down_ms = replace(rewind, lease_ms=LEASE_MS), max(down_ms, LEASE_MS + 1)
    rollback = Fault(at_ms=0, kind=ROLLBACK, nodes=nodes, duration_ms=down_ms, amount=stream.below(2))
    return Case(
        seed=seed,
        nodes=servers + 1,
        duration_ms=RECOVERY_MS,
        recovery_ms=RECOVERY_MS,
        settings=Settings(
            gateways=(servers + 1,),
            fast_path=stream.pick((0.0, 1.0)),
            listeners=False,
            options={} if compacts else dict.fromkeys(("keep_log_bytes", "max_log_bytes"), LONG_LOG_BYTES),
            bounds={} if compacts else {"log_bytes": 4 * LONG_LOG_BYTES},
        ),
        faults=(*_copies(stream, nodes), rollback),
        rewind=rewind,
    )


def _copies(stream: SeededRng, nodes: Sequence[int]) -> Iterator[Fault]:
    """Yield the faults that copy the disks. Their times count from the first."""
    at_ms, is_stopped, is_staggered = 0, stream.chance(0.5), stream.chance(0.4)
    for node in stream.shuffled(list(nodes)):
        if is_stopped:
            yield Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=2)
        yield Fault(at_ms=at_ms, kind=COPY_DISK, nodes=(node,))
        at_ms += stream.pick((3, 60, 400)) if is_staggered else 0
