"""The options of `comity simulate` that exclude or need each other."""

from collections.abc import Iterator, Mapping, Sequence

TWO_PHASE = "two-phase"
_NO_CAMPAIGN = ("--mutants", "--replay", TWO_PHASE)
REQUIREMENTS = {"--diagram": ("--seed", "--replay"), "--history": ("--seed", "--replay")}
"""An option on the left needs one of those on the right."""


def _conflicts() -> dict[tuple[str, ...], tuple[str, ...]]:
    """Return options with those that each of them excludes. A name without dashes is a replication mode."""
    from comity.simulator.workload_table import GENERATED, options

    # --change-feed and --search imply --generated.
    rows = {f"--{name}": each for name, each in options().items() if name != GENERATED}
    others = tuple(rows)
    return {
        ("--protocol",): ("--all", "--transactions", TWO_PHASE),
        ("--faults", "--without", "--topology", "--schedule"): _NO_CAMPAIGN,
        ("--change-feed", "--search"): ("--mixed", "--mutant", "--no-generated", *others),
        **{(each,): ("--generated", *others[:place]) for place, each in enumerate(others)},
        tuple(each for each in others if not rows[each].can_upgrade): ("--mixed",),
        tuple(each for each in others if not rows[each].has_history): ("--history",),
        (*others, "--change-feed", "--search", "--generated"): ("--all", *_NO_CAMPAIGN),
        ("--mixed",): ("--mutants", "--mutant", "--replay", TWO_PHASE, "byzantine"),
        (TWO_PHASE,): ("--all", "--mutants", "--mutant", "--byzantine", "--replay", "--history"),
        ("--all",): ("--replication", "--transactions", "--mutant", "--seed", "--replay"),
        ("--seed",): ("--replay",),
        ("--byzantine", "--lies"): ("--all", "--mutants", "--mutant", "--replay"),
        ("--mutants",): ("--seed", "--replay", "--mutant"),
    }


def usage_errors(given: Mapping[str, object]) -> Iterator[str]:
    """Yield the broken rules. `given` has every option of the tables, with a true value if it was passed."""
    for options, excluded in _conflicts().items():
        for option in options:
            if given[option] and any(given[other] for other in excluded):
                yield f"{option} cannot be combined with {either(excluded)}"
    for option, needed in REQUIREMENTS.items():
        if given[option] and not any(given[other] for other in needed):
            yield f"{option} requires {either(needed)}"


def either(names: Sequence[str]) -> str:
    """Join names as in "a, b or c"."""
    return f"{', '.join(names[:-1])} or {names[-1]}" if len(names) > 1 else names[0]
