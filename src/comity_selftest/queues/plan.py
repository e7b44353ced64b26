"""Plans the queue part of a seed: a few applications, a rolling restart, and sometimes a wiped gateway."""

from collections.abc import Iterator

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.runtime.volume import WIPE_GATEWAY
from comity.simulator.settings import Case, Fault, QueueWorker, Settings
from comity.simulator.simulation import Result

NODES, GATEWAY = (1, 2, 3, 4), 4
RESTART_MS = 1000
STOP_DELAYS_MS = (0, 1, 4, 9, 16, 25, 36, 49)
WIPES_EVERY_SEEDS = 3
STREAM_PUSH = "XADD @ * job #"
TAKES = {
    "LPUSH @ #": (
        *("BRPOP @ 1", "BLPOP @none @ 0", "BLMOVE @ @active RIGHT LEFT 1", "BLMPOP 0 1 @ RIGHT"),
        *("RPOP @", "RPOPLPUSH @ @active", "LMPOP 1 @ RIGHT", "LLEN @; RPOP @; PING; RPOP @"),
        *("MULTI; RPOP @; EXEC", "MULTI; BRPOP @ 0; EXEC", "EVAL return(redis.call('rpop',KEYS[1])) 1 @"),
    ),
    "SADD @ #": ("SPOP @",),
    "ZADD @ 0 #": ("ZPOPMIN @", "BZPOPMAX @ 1"),
    STREAM_PUSH: tuple(
        f"XREADGROUP GROUP workers one COUNT 1 {option} STREAMS @ >" for option in ("NOACK", "BLOCK 0")
    ),
}
"""For each command that adds a job, the requests that take one."""


def queue_case(seed: int) -> Case:
    """Return the case of a seed. Most nodes have one worker, so that no other prolongs their stop."""
    stream = SeededRng(seed, "queues")
    styles = stream.shuffled([(push, take) for push, takes in TAKES.items() for take in takes])
    workers = [
        QueueWorker(
            node=node,
            push=push,
            take=take,
            record_after_ms=stream.pick((0, 20, 150, 900)),
            connects_lazily=stream.pick((False, True)),
        )
        for node, (push, take) in zip((*NODES, stream.pick(NODES)), styles, strict=False)
    ]
    restarts = [
        Fault(at_ms=at * RESTART_MS + stream.pick(STOP_DELAYS_MS), kind="restart", nodes=(node,))
        for at, node in enumerate(stream.shuffled(list(NODES)))
    ]
    return Case(
        seed=seed,
        nodes=len(NODES),
        duration_ms=len(restarts) * RESTART_MS,
        settings=Settings(gateways=(GATEWAY,), fast_path=stream.pick((0.0, 1.0)), listeners=False),
        faults=(*_wipes(stream), *restarts) if (seed + 1) % WIPES_EVERY_SEEDS == 0 else tuple(restarts),
        queues=tuple(workers),
    )


def _wipes(stream: SeededRng) -> Iterator[Fault]:
    """Yield two wipes, which precede the restarts. `amount` is how long clients write before one, in µs."""
    for _ in range(2):
        yield Fault(
            at_ms=0,
            kind=WIPE_GATEWAY,
            nodes=(GATEWAY,),
            duration_ms=stream.pick((1, 300)),
            amount=stream.between(10_000, 40_000),
        )


def fewer_workers(case: Case, _: Result) -> Iterator[Case]:
    """Yield the case with each of its workers alone."""
    if len(case.queues) > 1:
        yield from (replace(case, queues=(worker,)) for worker in case.queues)
