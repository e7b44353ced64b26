"""Each safety rule has one owner: a bug in that method is caught with the fast path on and with it off.

With the fast path on, the bug is active only within its steps. A step that used a copy of the rule would
therefore let the mutant survive.
"""

import inspect
import warnings
from typing import Any

import pytest
from msgspec.structs import replace

from comity.node.fast_path import follower, leader
from comity.simulator import generate
from comity.simulator.mutants import Mutant, mutant_named
from comity.simulator.mutants.crashes import CRASH

RULES = {
    "quorum of an even number of voters": ("half-commits", 0, 0),
    "quorum without learners": ("learners-commit", 0, 0),
    "term of a response": ("old-reply-counts", 0, 1),
    "term of a request": ("confirms-deposed-leader", 0, 0),
    "log matching": ("appends-at-any-index", 0, 0),
    "WAL framing": ("frames-lose-indexes", 0, 0),
    "deduplication": ("retry-applied-twice", 8, 7),
    "fencing": ("move-takes-by-old-map", 1, 7),
    "acknowledgement after fsync": ("gate-open", 2, 72),
    "own copy after fsync": ("own-ack-before-fsync", 0, 0),
    "confirmed reads": ("deposed-leader-reads", 5, 11),
    "reads that a follower's request confirms": ("any-follower-confirms", 0, 11),
}
"""For each rule: its mutant, and a seed that catches it without the fast path and one that does with it."""
SAMPLE = ("quorum of an even number of voters", "log matching", "own copy after fsync")
"""Every run of CI tries these rules with the fast path. The other cases are marked `all_mutants`."""
SEARCHED_SEEDS = 200
"""A change of timing can move a catching seed, so the search goes on from the recorded one."""
STEP_FILES = {leader.__file__, follower.__file__}


def is_in_step() -> bool:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_filename not in STEP_FILES:
        frame = frame.f_back
    return frame is not None


def only_in_steps(mutant: Mutant) -> Mutant:
    ((owner, name, bug),) = mutant.replacements
    original = getattr(owner, name)

    def replacement(*arguments: Any) -> Any:
        return (bug if is_in_step() else original)(*arguments)

    return replace(mutant, replacements=((owner, name, replacement),))


def catching_seed(name: str, first: int, is_fast: bool) -> int | None:
    """Return the first seed that fails with the bug. It must pass without."""
    mutant = only_in_steps(mutant_named(name)) if is_fast else mutant_named(name)
    for seed in range(first, first + SEARCHED_SEEDS):
        case = generate.mutant_case(mutant, seed)
        case = replace(case, settings=replace(case.settings, fast_path=float(is_fast)))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(generate, "mutant_named", lambda _: mutant)
            violation = generate.run_case(case).violation
        if violation is not None and violation.kind != CRASH:
            assert generate.run_case(replace(case, mutant="")).violation is None, "it fails without the bug"
            return seed
    return None


@pytest.mark.slow
@pytest.mark.mutants
@pytest.mark.parametrize(
    ("rule", "is_fast"),
    [
        pytest.param(
            rule,
            is_fast,
            id=f"{rule}-{path}",
            marks=() if is_fast and rule in SAMPLE else pytest.mark.all_mutants,
        )
        for rule in RULES
        for path, is_fast in (("turns", False), ("fast path", True))
    ],
)
def test_bug_in_the_one_owner_of_a_rule_is_caught(rule: str, is_fast: bool) -> None:
    name, *seeds = RULES[rule]
    assert len(mutant_named(name).replacements) == 1
    seed = catching_seed(name, seeds[is_fast], is_fast)
    assert seed is not None
    if seed != seeds[is_fast]:
        warnings.warn(f"seed {seeds[is_fast]} no longer catches {name}: record {seed} in RULES", stacklevel=1)
