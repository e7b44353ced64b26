"""The simulator catches every mutant, and the same seed causes no violation in unmodified code."""

import warnings

import pytest
from msgspec.structs import replace
from tools.mutant_seeds import extension_for, failure_of

from comity.simulator.campaign import hunt
from comity.simulator.coverage import catching_seeds
from comity.simulator.extension import extended_by
from comity.simulator.generate import run_case
from comity.simulator.mutants import all_mutants, mutant_named
from comity.simulator.settings import Case, encode_case
from comity.simulator.simulation import Result
from comity.simulator.workload_table import workload_for
from comity_selftest.table import WORKLOADS

SAMPLE = (
    *("confirms-deposed-leader", "appends-at-any-index", "half-commits", "digest-of-any-flush"),
    *("moves-cross", "transaction-done-twice", "paxos-answers-before-sync", "quorum-skips-write-back"),
    *("chain-dirty-reads", "primary-backup-commits-alone", "gossip-overwrites"),
    *("byzantine-checks-no-signature", "engine-reads-unfenced", "engine-skips-read-keys"),
    *("engine-attaches-unfenced", "engine-doubles-a-commit", "engine-keeps-stale-nodes"),
    *("gossip-new-key-inherits-ttl", "command-joins-exec", "batched-reads-unconfirmed"),
    *("pipeline-locks-across-shards", "direct-exec-mixes-databases", "resends-flood-link"),
    *("stop-closes-early", "cut-off-sentinel-names-master", "cut-off-node-keeps-clients"),
    *("wiped-gateway-repeats-incarnations", "keeps-outdated-incarnation"),
    *("stopped-time-shows-expired-keys", "scan-returns-replaced-entry", "engine-hides-a-torn-batch"),
    *("barrier-pauses-nothing", "restore-commits-on-one-vote", "undo-commits-its-own-flush"),
    *("cursor-ignores-digests", "ticks-add-up", "watch-splits-a-revision", "past-range-omits-old-versions"),
    *("reservation-ignored", "restored-store-does-not-jump", "compaction-frees-events-at-once"),
)
"""Cheap mutants that every run of CI tries. The others are marked `all_mutants`."""
SHORT_RECOVERY_MS = 5_000
"""A mutant that never recovers would spend all of `Case.recovery_ms`, as it does in `make mutants`. Its
control must recover in this time too.
"""
CONTROLS: dict[bytes, Result] = {}
"""The results of cases without a bug. Several mutants may have the same scenario and seed."""


def run_controls_once(case: Case) -> Result:
    if case.mutant:
        with extended_by(extension_for(case.mutant)):
            return run_case(case)
    if (encoded := encode_case(case)) not in CONTROLS:
        CONTROLS[encoded] = run_case(case)
    return CONTROLS[encoded]


def run_with_short_recovery(case: Case) -> Result:
    return run_controls_once(replace(case, recovery_ms=SHORT_RECOVERY_MS))


def test_sample_has_a_mutant_of_each_workload_and_protocol() -> None:
    sample = [mutant_named(name) for name in SAMPLE]
    assert set(map(workload_for, sample)) == {None, *WORKLOADS.values()}
    assert {each.protocol for each in sample} == {each.protocol for each in all_mutants()}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(each.name, marks=() if each.name in SAMPLE else pytest.mark.all_mutants)
        for each in all_mutants()
    ],
)
def test_mutant_is_caught(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """A change of timing can move the catching seed, so the search goes on from the recorded one."""
    recorded, kind = catching_seeds()[name]
    run = run_with_short_recovery if kind == "liveness" else run_controls_once
    monkeypatch.setattr("comity.simulator.campaign.run_case", run)
    hunted = hunt(name, first=recorded, healthy=1)
    assert not failure_of(hunted)
    if hunted.seed != recorded:
        warnings.warn(f"seed {recorded} no longer catches {name}: run make mutants", stacklevel=1)
