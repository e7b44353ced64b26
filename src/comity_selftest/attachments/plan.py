"""Plans the attachment part of a seed: the changes of owner that one keyspace's rows go through."""

from collections.abc import Iterator

from msgspec.structs import replace

from comity.keyspaces.catalogue import ENGINE
from comity.replica import SeededRng
from comity.simulator.runtime.external_backend import ETCD, POSTGRESQL
from comity.simulator.settings import Case, Fault, Settings
from comity.simulator.simulation import Result

CREATE, SERVE = "create", "serve"
"""The first step: a cluster creates the rows, or a process of `comity serve --backend` does."""
TAKEOVERS = ("take over", "take over and drop", "take over and back", "interrupt")
RESTORES = ("restore elsewhere", "switch", "rewind")
MISTAKES = ("choose wrongly", "lose descriptions", "create a namesake", "move out and attach")
INVENTORY = "take inventory"
RESHARDING = " while resharding"


def attachment_case(seed: int) -> Case:
    """Return the attachment part of a seed. `AttachmentSimulation` has a method for each step."""
    stream = SeededRng(seed, "attachments")
    changes = stream.shuffled(["replace", stream.pick(TAKEOVERS), stream.pick(RESTORES)])
    steps = [CREATE, *(each + RESHARDING if stream.chance(0.4) else each for each in changes)]
    if seed % 3 == 2:
        shared = stream.shuffled(["overlap", stream.pick(("overlap", "rewind"))])
        steps = [SERVE, *shared, stream.pick(("replace", "take over", "interrupt", "restore elsewhere"))]
    later = SeededRng(seed, "attachment mistakes")
    mistake = MISTAKES[seed % len(MISTAKES)]
    steps.append(mistake + RESHARDING if later.chance(0.5) else mistake)
    if later.chance(0.5):
        steps.append(INVENTORY)
    settings = Settings(
        backend=stream.pick((POSTGRESQL, POSTGRESQL, ETCD)),
        database=1 if steps[0] == SERVE else stream.below(2),
        listeners=False,
    )
    return Case(
        seed=seed,
        protocol=ENGINE,
        nodes=1 if steps[0] == SERVE else stream.pick((1, 1, 2, 3)),
        duration_ms=1000,
        settings=settings,
        faults=(Fault(at_ms=0, kind="backend-errors"),),
        attachments=tuple(steps),
    )


def fewer_owners(case: Case, _: Result) -> Iterator[Case]:
    """Yield the case without each step after the first, and without each resharding."""
    for at, step in enumerate(case.attachments[1:], 1):
        before, after = case.attachments[:at], case.attachments[at + 1 :]
        yield replace(case, attachments=before + after)
        if step.endswith(RESHARDING):
            yield replace(case, attachments=(*before, step.removesuffix(RESHARDING), *after))
