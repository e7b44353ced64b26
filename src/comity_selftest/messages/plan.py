"""Plans the message part of a seed: what happens to the processes of one backend."""

from collections.abc import Iterator

from msgspec.structs import replace

from comity.keyspaces.catalogue import ENGINE
from comity.replica import SeededRng
from comity.simulator.runtime.external_backend import ETCD, POSTGRESQL
from comity.simulator.settings import Case, Fault, Settings
from comity.simulator.simulation import Result

REST = "rest"
"""Ends all troubles, and waits for what the clients are owed. Until then, the steps overlap."""
HARMLESS = ("start", "start two", "start unseen", "stop", "kill", "cut briefly", "resubscribe")
"""The steps that must not disconnect the subscribers of a running process."""
GAPS = ("cut", "pause", "lag", "overflow", "outage", "near quota", "full", "undo", "start cut off")
INSIDE_BATCH = " inside a batch"
"""Delays a step until the backend has some parts of a batch, but not its last."""


def message_case(seed: int) -> Case:
    """Return the message part of a seed. `MessageSimulation` has a method for each step."""
    stream = SeededRng(seed, "messages")
    phases = [
        [stream.pick(HARMLESS) for _ in range(3)],
        [GAPS[seed % len(GAPS)]],
        stream.shuffled([stream.pick(GAPS), stream.pick(HARMLESS), stream.pick(HARMLESS + GAPS)]),
    ]
    steps: list[str] = []
    for phase in stream.shuffled(phases):
        steps += [*(each + INSIDE_BATCH if stream.chance(0.5) else each for each in phase), REST]
    return Case(
        seed=seed,
        protocol=ENGINE,
        nodes=1,
        duration_ms=1000,
        recovery_ms=20_000,
        settings=Settings(backend=stream.pick((POSTGRESQL, POSTGRESQL, ETCD)), listeners=False),
        faults=(Fault(at_ms=0, kind="backend-errors"),) if stream.chance(0.6) else (),
        messages=tuple(steps),
    )


def fewer_troubles(case: Case, _: Result) -> Iterator[Case]:
    """Yield the case without each step before the last, and without each wait for a batch."""
    for at, step in enumerate(case.messages[:-1]):
        before, after = case.messages[:at], case.messages[at + 1 :]
        yield replace(case, messages=before + after)
        if step.endswith(INSIDE_BATCH):
            yield replace(case, messages=(*before, step.removesuffix(INSIDE_BATCH), *after))
