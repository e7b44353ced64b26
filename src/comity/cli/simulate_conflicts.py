"""The options of `comity simulate` that exclude or need each other."""

from collections.abc import Iterator, Mapping, Sequence

type Conflicts = dict[tuple[str, ...], tuple[str, ...]]
"""Options with those that each of them excludes. A name without dashes is a replication mode."""

TWO_PHASE = "two-phase"
NO_CAMPAIGN = ("--mutants", "--replay", TWO_PHASE)
REQUIREMENTS = {"--diagram": ("--seed", "--replay"), "--history": ("--seed", "--replay")}
"""An option on the left needs one of those on the right."""
CONFLICTS: Conflicts = {
    ("--protocol",): ("--all", "--transactions", TWO_PHASE),
    ("--faults", "--without", "--topology", "--schedule"): NO_CAMPAIGN,
    ("--mixed",): ("--mutants", "--mutant", "--replay", TWO_PHASE, "byzantine"),
    (TWO_PHASE,): ("--all", "--mutants", "--mutant", "--byzantine", "--replay", "--history"),
    ("--all",): ("--replication", "--transactions", "--mutant", "--seed", "--replay"),
    ("--seed",): ("--replay",),
    ("--byzantine", "--lies"): ("--all", "--mutants", "--mutant", "--replay"),
    ("--mutants",): ("--seed", "--replay", "--mutant"),
}


def usage_errors(given: Mapping[str, object], further: Conflicts) -> Iterator[str]:
    """Yield the broken rules. `given` has every option of the tables, with a true value if it was passed."""
    for options, excluded in (*further.items(), *CONFLICTS.items()):
        for option in options:
            if given[option] and any(given[other] for other in excluded):
                yield f"{option} cannot be combined with {either(excluded)}"
    for option, needed in REQUIREMENTS.items():
        if given[option] and not any(given[other] for other in needed):
            yield f"{option} requires {either(needed)}"


def either(names: Sequence[str]) -> str:
    """Join names as in "a, b or c"."""
    return f"{', '.join(names[:-1])} or {names[-1]}" if len(names) > 1 else names[0]
