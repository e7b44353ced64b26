"""The randomized fault runs of all protocols are deterministic and catch each mutant."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from tests.support.protocols.cluster import MS, Cluster
from tests.support.protocols.paxos_sessions import run_sessions
from tests.support.protocols.primary_backup_runs import run as run_group
from tests.support.protocols.raft_faults import random_faults
from tests.unit.protocols.chain import scenarios
from tests.unit.protocols.chain.fault_run import FaultRun as ChainFaultRun
from tests.unit.protocols.gossip.fault_run import PLANS as GOSSIP
from tests.unit.protocols.gossip.fault_run import FaultRun as GossipFaultRun
from tests.unit.protocols.paxos.fault_run import run_with_faults
from tests.unit.protocols.primary_backup.fault_run import remove_primary, sole_survivor
from tests.unit.protocols.quorum.plans import CLAIMS, FIVE, WIDE, Claim
from tests.unit.protocols.quorum.random_runs import Plan, Run, fast

from comity.checkers import UnsuitableHistory
from comity.protocols.chain.leases import Leases
from comity.replica import ReplicaError
from comity.simulator.mutants import all_mutants, mutant_named
from comity.simulator.mutants.mutation import always, patched_attributes

SEEDS = 100
FaultRun = Callable[[int], object]
"""A function that runs one seed and raises if a guarantee is violated."""


def chain(seed: int) -> None:
    ChainFaultRun(seed).run()


def gossip(plan: str) -> FaultRun:
    return lambda seed: GossipFaultRun(seed, **GOSSIP[plan]).verify()


def group(reads: str = "", mode: str = "sync") -> FaultRun:
    return lambda seed: run_group(seed, mode, reads)


def paxos(plan: str) -> FaultRun:
    return partial(run_with_faults, plan=plan)


def quorum(claim: str = "majorities", **plan: Any) -> FaultRun:
    return Claim(Plan(**plan)).check if plan else CLAIMS[claim].check


CAUGHT_BY: dict[str, tuple[FaultRun, int]] = {
    "ack-before-fsync": (random_faults, 595),
    "own-ack-before-fsync": (random_faults, 0),
    "read-before-own-term": (random_faults, 1),
    "one-step-membership": (random_faults, 595),
    "truncates-matched": (random_faults, 2),
    "commit-ahead-after-restart": (random_faults, 0),
    "commit-beyond-match": (random_faults, 29),
    "chain-forwards-before-fsync": (chain, 0),
    "chain-acks-before-fsync": (chain, 0),
    "chain-joiner-not-counted": (chain, 22),
    "chain-joiner-counts-early": (chain, 0),
    "chain-joiner-counts-unknowing": (scenarios.unknown_commit, 0),
    "chain-dirty-reads": (chain, 1),
    "chain-tail-too-soon": (chain, 0),
    "chain-serves-when-cut-out": (scenarios.clock_drift, 0),
    "chain-trusts-the-tail-alone": (scenarios.two_removed, 0),
    "chain-no-fence": (scenarios.clock_drift, 0),
    "chain-lease-ignores-drift": (scenarios.clock_drift, 0),
    "chain-lease-from-receipt": (scenarios.late_heartbeats, 0),
    "chain-forgets-promises": (scenarios.bounce, 0),
    "chain-hears-other-epochs": (chain, 0),
    "chain-matches-across-epochs": (chain, 0),
    "chain-truncates-matched": (chain, 0),
    "chain-commit-beyond-match": (chain, 0),
    "chain-forgets-its-view": (chain, 0),
    "primary-backup-acks-old-epochs": (partial(remove_primary, writes=True), 1),
    "primary-backup-confirms-old-epochs": (group("confirm"), 1),
    "primary-backup-ack-before-fsync": (partial(sole_survivor, number=2), 0),
    "primary-backup-own-ack-before-fsync": (partial(sole_survivor, number=1), 0),
    "primary-backup-commits-alone": (group(), 0),
    "primary-backup-commits-with-majority": (group(), 0),
    "primary-backup-starts-not-numbered": (group(), 11),
    "primary-backup-view-not-persisted": (group(), 11),
    "primary-backup-reads-before-own-entry": (group(), 1),
    "primary-backup-reads-unconfirmed": (partial(remove_primary, cut=True), 0),
    "primary-backup-lease-ignores-drift": (
        partial(remove_primary, drift_ppm=200_000, cut=True, reads="lease"),
        0,
    ),
    "primary-backup-breaks-its-promise": (partial(remove_primary, cut=True, reads="lease"), 0),
    "primary-backup-joiner-not-counted": (group(), 5),
    "primary-backup-joiner-declared-early": (group(), 3),
    "primary-backup-truncates-matched": (group(), 0),
    "primary-backup-commit-beyond-match": (group(), 1),
    "primary-backup-takes-back-what-it-applied": (group(mode="async"), 3),
    "gossip-effects-first": (gossip("causes"), 1),
    "gossip-tells-no-dependencies": (gossip("causes"), 1),
    "gossip-skips-lost-deltas": (gossip("faults"), 0),
    "gossip-overwrites": (gossip("faults"), 0),
    "gossip-answers-before-fsync": (gossip("faults"), 2),
    "gossip-reads-before-fsync": (gossip("faults"), 1),
    "gossip-sends-before-fsync": (gossip("slow disks"), 38),
    "gossip-ignores-tokens": (gossip("faults"), 0),
    "gossip-stable-by-hearsay": (gossip("removals"), 5),
    "gossip-stable-alone": (gossip("bounds"), 0),
    "gossip-serves-torn-state": (gossip("joins"), 40),
    "gossip-returns-as-it-was": (gossip("views"), 0),
    "gossip-keeps-old-cells": (gossip("views"), 19),
    "gossip-never-asks": (gossip("faults"), 2),
    "gossip-ignores-full-state": (gossip("absences"), 0),
    "paxos-answers-before-sync": (paxos("bounces"), 2),
    "paxos-own-answer-before-sync": (paxos("bounces"), 15),
    "paxos-reuses-ballots": (paxos("any"), 34),
    "paxos-breaks-promises": (paxos("any"), 0),
    "paxos-builds-on-any-value": (paxos("any"), 1),
    "paxos-accepted-by-one": (paxos("any"), 1),
    "paxos-applies-again": (paxos("any"), 1),
    "paxos-reads-the-highest": (paxos("any"), 8),
    "paxos-reads-from-one": (paxos("any"), 0),
    "paxos-false-refusal": (paxos("any"), 0),
    "paxos-removes-at-majority": (paxos("any"), 1),
    "paxos-removes-without-floor": (paxos("removals"), 29),
    "paxos-removes-whatever-is-there": (paxos("removals"), 17),
    "paxos-removes-undecided": (paxos("removals"), 25),
    "paxos-one-quorum-while-moving": (paxos("any"), 4),
    "paxos-listens-to-old-views": (paxos("views"), 7),
    "paxos-settles-at-once": (paxos("any"), 4),
    "paxos-keeps-old-registers": (paxos("returns"), 29),
    "paxos-keeps-promises-over-moves": (paxos("views"), 0),
    "paxos-session-reads-unchosen": (run_sessions, 0),
    "quorum-skips-write-back": (
        quorum(
            numbers=FIVE,
            keys=1,
            clients=6,
            pause_ns=(0, 5 * MS),
            loss=0.2,
            slow=0.4,
            options=fast(read_repair=False),
        ),
        11,
    ),
    "quorum-trusts-agreeing-readers": (quorum("read one, write all"), 0),
    "quorum-own-ack-before-sync": (quorum(sync=(5 * MS, 60 * MS), loss=0.3, options=fast(r=3, w=1)), 0),
    "quorum-ack-before-sync": (quorum("crashes before the disk"), 0),
    "quorum-reads-too-few": (quorum(), 0),
    "quorum-writes-too-few": (quorum(), 15),
    "quorum-writes-without-asking": (quorum(), 25),
    "quorum-tags-below-what-was-seen": (quorum(), 0),
    "quorum-forgets-time": (quorum(reset_clocks=True, operations=60, fault_ns=(10 * MS, 60 * MS)), 1),
    "quorum-takes-what-comes-last": (quorum(), 0),
    "quorum-ignores-epochs": (quorum("views change"), 2),
    "quorum-counts-the-new-nodes-only": (quorum("views change"), 3),
    "quorum-settles-at-once": (quorum("views change"), 1),
    "quorum-forgets-its-view": (quorum(**WIDE, options=fast(r=1, w=3)), 3),
    "quorum-collects-by-time-alone": (quorum("tombstones are collected"), 0),
    "quorum-forgets-the-session": (quorum("sessions, three of five"), 2),
    "quorum-leaves-trees-behind": (quorum(), 0),
    "quorum-forgets-hints-when-sent": (quorum("hints"), 0),
}
"""Mutant name -> the fault run that catches it, and a known catching seed, which is tried first for speed."""
SAMPLE = list(CAUGHT_BY)[::5]
"""The mutants that every run of CI tries."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "run",
    [
        lambda seed: ChainFaultRun(seed).run(),
        lambda seed: run_group(seed, "async").cluster,
        lambda seed: run_with_faults(seed, plan="any").cluster,
        lambda seed: Run(seed, CLAIMS["three of four, views change"].plan).cluster,
        lambda seed: GossipFaultRun(seed, **GOSSIP["views"]).verify(),
    ],
    ids=["chain", "primary-backup", "paxos", "quorum", "gossip"],
)
def test_same_seed_gives_the_same_messages(run: Callable[[int], Cluster[Any]]) -> None:
    first = run(7).trace
    assert len(first) > 500
    assert first == run(7).trace
    assert first != run(8).trace


def catches(fault_run: FaultRun, seed: int) -> bool:
    try:
        fault_run(seed)
    except AssertionError, ReplicaError, UnsuitableHistory:
        return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name in SAMPLE else pytest.mark.all_mutants) for name in CAUGHT_BY],
)
def test_fault_run_catches_mutant(name: str) -> None:
    fault_run, first = CAUGHT_BY[name]
    with patched_attributes(mutant_named(name).replacements):
        assert any(catches(fault_run, seed) for seed in (first, *range(SEEDS)))


def test_chain_takeover_without_known_lease_grants_must_wait() -> None:
    """This mutant is not registered with the simulator, which cannot reach the state.

    The controller makes a node the whole chain only after it has shared a view with the old tail, and one
    heartbeat from that tail reveals the lease grants. This test issues arbitrary views.
    """
    with patched_attributes(((Leases, "knows_all_grants", always(True)),)):
        assert any(catches(scenarios.takeover, seed) for seed in range(SEEDS))


def test_every_mutant_has_a_fault_run_or_is_exempt() -> None:
    """Rarely triggered mutants, some Raft mutants, and those needing Byzantine nodes or a backend are left to
    the simulator.
    """
    mutants = all_mutants()
    expected = {each.name for each in mutants if each.protocol not in ("raft", "engine") and not each.lies}
    expected -= {each.name for each in mutants if each.workload == "generated"}  # These need whole nodes.
    assert expected - set(CAUGHT_BY) == {
        "paxos-skips-prepare",
        "primary-backup-loses-without-bound",
        "quorum-rounds",
        "repair-forgets-promises",  # The repair is part of the node, not of the protocol.
    }
