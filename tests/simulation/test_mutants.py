"""The simulator catches every mutant, and the same faults cause no violation in unmodified code."""

from __future__ import annotations

import pytest

from comity.simulator.campaign import hunt
from comity.simulator.coverage import seeds_of_mutants
from comity.simulator.mutants import MUTANTS, mutant_named

QUICK = frozenset(
    {
        "ack-before-fsync",
        "clock-not-checked",
        "commit-ahead-after-restart",
        "commit-beyond-match",
        "commits-alone",
        "directories-in-memory",
        "fast-ack-before-fsync",
        "fast-confirms-deposed-leader",
        "fast-half-commits",
        "fast-joined-appends-unchecked",
        "fast-learners-count",
        "fast-old-reply-counts",
        "fast-own-ack-before-fsync",
        "fast-unconfirmed-reads",
        "gate-open",
        "move-misses-changes",
        "moves-cross",
        "new-format-at-once",
        "new-format-by-majority",
        "one-step-membership",
        "own-ack-before-fsync",
        "refused-writes-cover-reads",
        "snapshot-forgets-clients",
        "torn-tail-accepted",
        "truncates-matched",
        "budget-cuts-scripts",
        "budget-fails-commands",
        "command-joins-exec",
        "oom-stops-script-halfway",
        "script-lists-stale-keys",
        "scripts-share-parser",
        "watch-misses-own-batch",
        "byzantine-counts-twice",
        "byzantine-forgets-lock",
        "byzantine-signs-no-keyspace",
        "chain-forwards-before-fsync",
        "chain-matches-across-epochs",
        "chain-no-fence",
        "chain-truncates-matched",
        "engine-sets-without-comparing",
        "gossip-answers-before-fsync",
        "gossip-ignores-tokens",
        "gossip-overwrites",
        "paxos-accepted-by-one",
        "paxos-builds-on-any-value",
        "paxos-false-refusal",
        "paxos-keeps-promises-over-moves",
        "paxos-reads-from-one",
        "primary-backup-ack-before-fsync",
        "primary-backup-commits-alone",
        "primary-backup-loses-without-bound",
        "primary-backup-takes-back-what-it-applied",
        "primary-backup-view-not-persisted",
        "quorum-forgets-hints-when-sent",
        "quorum-reads-too-few",
        "quorum-takes-what-comes-last",
        "quorum-trusts-agreeing-readers",
    }
)
"""Mutants that are caught in about a second. The others run in `make soak`."""

SLOW = sorted({mutant.name for mutant in MUTANTS} - QUICK)

CATCHING_SEEDS = {name: count - 1 for each in seeds_of_mutants().values() for name, count in each.items()}


def check(name: str) -> None:
    """Search from the seed that last caught the mutant, and run that seed without the bug as a control."""
    hunted = hunt(name, first=CATCHING_SEEDS.get(name, 0), seeds=300, healthy=1)
    assert not hunted.healthy, "the faults cause a violation without the mutant"
    assert hunted.seed is not None, f"survived {hunted.seeds} seeds"


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(QUICK))
def test_quick_mutant_is_caught(name: str) -> None:
    check(name)


@pytest.mark.soak
@pytest.mark.parametrize("name", SLOW)
def test_slow_mutant_is_caught(name: str) -> None:
    check(name)


def test_mutants_have_unique_names_and_name_the_rule_they_break() -> None:
    names = [mutant.name for mutant in MUTANTS]
    assert len(names) == len(set(names)) >= 100
    assert all(mutant.wrong and mutant.rule for mutant in MUTANTS)
    assert set(names) >= QUICK


def test_unknown_mutant_name_raises() -> None:
    with pytest.raises(KeyError, match="unknown mutant 'nobody'"):
        mutant_named("nobody")
