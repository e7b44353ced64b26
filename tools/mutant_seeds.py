"""Record a catching seed for each mutant that has none, or whose seed no longer catches it.

    make mutants                       # all mutants
    make mutants ARGS="NAME PREFIX*"   # only these

A seed that still catches its mutant stays. Otherwise the first catching seed replaces it. The seeds are in
src/comity/simulator/mutants/seeds.json; `tests/simulation/test_mutants.py` starts from them.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from fnmatch import filter as matching
from pathlib import Path

from comity.simulator.campaign import MutantSearch, cores, hunt
from comity.simulator.coverage import catching_seeds
from comity.simulator.mutants import MUTANTS
from comity.workers import spread

SEEDS = Path(__file__).parents[1] / "src" / "comity" / "simulator" / "mutants" / "seeds.json"


def failure_of(hunted: MutantSearch) -> str:
    """Return why a search does not show that the simulator catches the mutant, or "" if it does."""
    for seed, violation in hunted.healthy.items():
        return f"seed {seed} fails without the mutant: {violation.kind}: {violation.detail}"
    if hunted.seed is None:
        return f"survived {hunted.seeds} seeds" + (f", and crashed: {hunted.crash}" if hunted.crash else "")
    return ""


def search(name: str) -> MutantSearch:
    """Try the mutant's recorded seed, and search from seed 0 if that does not catch it."""
    if name in catching_seeds():
        hunted = hunt(name, first=catching_seeds()[name][0], seeds=1, healthy=1)
        if hunted.seed is not None or hunted.healthy:
            return hunted
    return hunt(name, healthy=1)


def write(seeds: dict[str, tuple[int, str]]) -> None:
    """Write one line for each mutant, so that changes to different mutants merge."""
    lines = (f" {json.dumps(name)}: {json.dumps(seeds[name])}" for name in sorted(seeds))
    draft = SEEDS.with_suffix(".new")  # A worker may be reading the file.
    draft.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    draft.replace(SEEDS)


def main(arguments: Sequence[str]) -> int:
    """Update the seeds, and return 1 if a mutant is not caught. Such a mutant loses its seed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("patterns", nargs="*", default=["*"], help="names of mutants, with * as a wildcard")
    parser.add_argument("--jobs", default="auto", help="the number of processes")
    options = parser.parse_args(arguments)
    known = [mutant.name for mutant in MUTANTS]
    if unknown := [pattern for pattern in options.patterns if not matching(known, pattern)]:
        parser.error(f"no mutant matches {', '.join(unknown)}")
    names = sorted({name for pattern in options.patterns for name in matching(known, pattern)})
    seeds = {name: found for name, found in catching_seeds().items() if name in known}
    failures = 0
    for hunted in spread(search, names, jobs=cores() if options.jobs == "auto" else int(options.jobs)):
        name, before = hunted.mutant, seeds.pop(hunted.mutant, None)
        if hunted.seed is not None and hunted.violation is not None:
            seeds[name] = hunted.seed, hunted.violation.kind
            if seeds[name] != before:
                print(f"{name}: {hunted.violation.kind}, seed {hunted.seed}", flush=True)
        if failure := failure_of(hunted):
            failures += 1
            print(f"{name}: FAILED: {failure}", flush=True)
        write(seeds)
    print(f"{len(names) - failures} of {len(names)} mutants caught")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
