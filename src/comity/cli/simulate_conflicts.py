"""The options of `comity simulate` that exclude or need each other."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

TWO_PHASE = "two-phase"
_NO_CAMPAIGN = ("--mutants", "--replay", TWO_PHASE)
_WORKLOADS = (
    *("--load", "--crowd", "--bystanders", "--lookalikes", "--logs", "--messages"),
    *("--queues", "--sentinels", "--attachments", "--rollbacks", "--rewinds", "--sweeps", "--combined"),
)
"""Those besides --generated, which --change-feed and --search imply."""
_WITH_HISTORY = ("--load", "--crowd", "--bystanders", "--logs")

CONFLICTS: dict[tuple[str, ...], tuple[str, ...]] = {
    ("--protocol",): ("--all", "--transactions", TWO_PHASE),
    ("--faults", "--without", "--topology", "--schedule"): _NO_CAMPAIGN,
    ("--change-feed", "--search"): ("--mixed", "--mutant", "--no-generated", *_WORKLOADS),
    **{(each,): ("--generated", *_WORKLOADS[:place]) for place, each in enumerate(_WORKLOADS)},
    tuple(each for each in _WORKLOADS if each != "--combined"): ("--mixed",),
    tuple(each for each in _WORKLOADS if each not in _WITH_HISTORY): ("--history",),
    (*_WORKLOADS, "--change-feed", "--search", "--generated"): ("--all", *_NO_CAMPAIGN),
    ("--mixed",): ("--mutants", "--mutant", "--replay", TWO_PHASE, "byzantine"),
    (TWO_PHASE,): ("--all", "--mutants", "--mutant", "--byzantine", "--replay", "--history"),
    ("--all",): ("--replication", "--transactions", "--mutant", "--seed", "--replay"),
    ("--seed",): ("--replay",),
    ("--byzantine", "--lies"): ("--all", "--mutants", "--mutant", "--replay"),
    ("--mutants",): ("--seed", "--replay", "--mutant"),
}
"""Each option on the left excludes all on the right. A name without dashes is a replication mode."""
REQUIREMENTS = {"--diagram": ("--seed", "--replay"), "--history": ("--seed", "--replay")}
"""An option on the left needs one of those on the right."""


def usage_errors(given: Mapping[str, object]) -> Iterator[str]:
    """Yield the broken rules. `given` has every option of the tables, with a true value if it was passed."""
    for options, excluded in CONFLICTS.items():
        for option in options:
            if given[option] and any(given[other] for other in excluded):
                yield f"{option} cannot be combined with {either(excluded)}"
    for option, needed in REQUIREMENTS.items():
        if given[option] and not any(given[other] for other in needed):
            yield f"{option} requires {either(needed)}"


def either(names: Sequence[str]) -> str:
    """Join names as in "a, b or c"."""
    return f"{', '.join(names[:-1])} or {names[-1]}" if len(names) > 1 else names[0]
