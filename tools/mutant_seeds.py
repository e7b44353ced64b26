"""Record a catching seed for each mutant that has none, or whose seed no longer catches it.

    make mutants                       # all mutants
    make mutants ARGS="NAME PREFIX*"   # only these

A seed that still catches its mutant stays. Otherwise the first catching seed replaces it. The seeds are in
the seeds.json beside the mutants; `tests/simulation/test_mutants.py` starts from them.

A run of all mutants is recorded for the evidence page, and resumes if it is interrupted. A run of some is
recorded as a later one. Neither is recorded while the source has changes that are not committed.
"""

import argparse
import json
import sys
from collections.abc import Iterator, Sequence
from fnmatch import filter as matching
from pathlib import Path

from tools import provenance
from tools.docs import named_mutants

from comity.simulator.campaign import MutantSearch, cores, hunt
from comity.simulator.coverage import catching_seeds
from comity.simulator.extension import extended_by
from comity.simulator.mutants import MUTANTS, all_mutants
from comity.workers import Unfinished, spread
from comity_selftest import SUITE

SOURCE = Path(__file__).parents[1] / "src"
SEEDS = {
    "": SOURCE / "comity/simulator/mutants/seeds.json",
    SUITE: SOURCE / "comity_selftest/mutants/seeds.json",
}
"""The files, by the simulator's extension that their mutants need."""
PROGRESS = Path(__file__).parents[1] / "results" / "mutants.json"


def extension_for(name: str) -> str:
    """Return the simulator's extension for a mutant. `comity simulate` must catch its own without any."""
    return "" if any(mutant.name == name for mutant in MUTANTS) else SUITE


def failure_of(hunted: MutantSearch) -> str:
    """Return why a search does not show that the simulator catches the mutant, or "" if it does."""
    for seed, violation in hunted.healthy.items():
        return f"seed {seed} fails without the mutant: {violation.kind}: {violation.detail}"
    if hunted.seed is None:
        return f"survived {hunted.seeds} seeds" + (f", and crashed: {hunted.crash}" if hunted.crash else "")
    return ""


def search(name: str) -> MutantSearch:
    """Try the mutant's recorded seed, and search from seed 0 if that does not catch it."""
    with extended_by(extension_for(name)):
        if name in catching_seeds():
            hunted = hunt(name, first=catching_seeds()[name][0], seeds=1, healthy=1)
            if hunted.seed is not None or hunted.healthy:
                return hunted
        return hunt(name, healthy=1)


def write(seeds: dict[str, tuple[int, str]]) -> None:
    """Write one line for each mutant, so that changes to different mutants merge."""
    for extension, file in SEEDS.items():
        names = sorted(name for name in seeds if extension_for(name) == extension)
        lines = (f" {json.dumps(name)}: {json.dumps(seeds[name])}" for name in names)
        draft = file.with_suffix(".new")  # A worker may be reading the file.
        draft.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        draft.replace(file)


def searches(names: list[str], jobs: int) -> Iterator[tuple[str, dict]]:
    """Yield each mutant's result, and update its seed. A mutant that is not caught loses its seed."""
    known = {mutant.name for mutant in all_mutants()}
    seeds, left = {name: found for name, found in catching_seeds().items() if name in known}, set(names)
    try:
        for hunted in spread(search, names, jobs=jobs):
            name, before = hunted.mutant, seeds.pop(hunted.mutant, None)
            if hunted.seed is not None and hunted.violation is not None:
                seeds[name] = hunted.seed, hunted.violation.kind
                if seeds[name] != before:
                    print(f"{name}: {hunted.violation.kind}, seed {hunted.seed}", flush=True)
            write(seeds)
            left.remove(name)
            failure = failure_of(hunted)
            yield name, {"failure": failure} if failure else {"seed": hunted.seed}
    except Unfinished as error:
        print(error, flush=True)
        yield from ((name, {"failure": "the search did not finish"}) for name in sorted(left))


def _origin() -> dict[str, str] | None:
    try:
        return provenance.stamp()
    except SystemExit:
        print("This run is not recorded, because the source has changes that are not committed.", flush=True)
        return None


def _resumed(origin: dict[str, str]) -> dict:
    """The record of an interrupted run of this source, or else an empty one."""
    record = named_mutants.read(PROGRESS)
    if record and provenance.is_current(record["commit"]):
        print(f"Resuming after {len(record['results'])} mutants.", flush=True)
        return record
    return origin | {"results": {}, "reruns": {}}


@extended_by(SUITE)
def main(arguments: Sequence[str]) -> int:
    """Update the seeds and the record, and return 1 if a mutant is not caught."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("patterns", nargs="*", default=["*"], help="names of mutants, with * as a wildcard")
    parser.add_argument("--jobs", default="auto", help="the number of processes")
    options = parser.parse_args(arguments)
    known = [mutant.name for mutant in all_mutants()]
    if unknown := [pattern for pattern in options.patterns if not matching(known, pattern)]:
        parser.error(f"no mutant matches {', '.join(unknown)}")
    names = sorted({name for pattern in options.patterns for name in matching(known, pattern)})
    is_complete, origin = len(names) == len(known), _origin()
    record = origin and (_resumed(origin) if is_complete else named_mutants.read(named_mutants.RECORD))
    results = dict(record["results"]) if record and is_complete else {}
    jobs = cores() if options.jobs == "auto" else int(options.jobs)
    for name, result in searches([name for name in names if name not in results], jobs):
        results[name] = result
        if "failure" in result:
            print(f"{name}: FAILED: {result['failure']}", flush=True)
        if record:
            record["results" if is_complete else "reruns"][name] = result | {"commit": origin["commit"]}
            named_mutants.write(PROGRESS if is_complete else named_mutants.RECORD, record)
    if record and is_complete:
        named_mutants.write(named_mutants.RECORD, record)
        PROGRESS.unlink()
    missed = sorted(name for name, result in results.items() if "failure" in result)
    print(f"{len(names) - len(missed)} of {len(names)} mutants caught", *missed, sep="\nmissed: ")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
