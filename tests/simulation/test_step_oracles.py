"""Each broken rule of Raft or of the WAL fails a strict case at its step, before any client is harmed."""

import json
from functools import partial

import pytest
from msgspec.structs import replace

from comity.node.fast_path import follower
from comity.node.groups.log.reads import ReadPipeline
from comity.node.groups.log.replica import LogReplica
from comity.protocols.raft import RaftCore, core
from comity.protocols.raft.messages import RequestVote
from comity.protocols.raft.records import recover
from comity.replica import Committed
from comity.replica.logged import COMMAND, Entry
from comity.simulator.errors import ViolationFound
from comity.simulator.generate import case_of, mutant_case, run_case
from comity.simulator.mutants import mutant_named
from comity.simulator.mutants.mutation import always, patched_attributes
from comity.simulator.settings import Fault, Settings, decode_case, encode_case
from comity.simulator.sim_profiles import NAME

RESTART = (Fault(at_ms=600, kind="crash", nodes=(2,), duration_ms=50),)


def mild_case(faults=(), fast_path=0.0):
    """A short case in which almost nothing goes wrong."""
    case = case_of(1, nodes=3, duration_ms=1500, per_second=200)
    bounds = {"segment_bytes": 1024, "flush_bytes": 1024}
    settings = Settings(fast_path=fast_path, bounds=bounds, options={"keep_log_bytes": 64})
    return replace(case, settings=settings, faults=faults)


def named(name):
    return mutant_named(name).replacements


def compact_unflushed(replica, now_ns):
    replica.machine.synced()
    replica.core.compact(now_ns, replica.machine.applied)


def without_vote(recovered):
    return replace(recover(recovered), vote=0)


def without_last_entry(recovered):
    state = recover(recovered)
    if state.replay.log.last > recovered.applied:
        state.replay.log.truncate(state.replay.log.last)
    return state


def read_one_entry_early(reads, index, requested_ms, original=ReadPipeline._is_readable):
    return original(reads, index - 1, requested_ms)


def write_without_waiting(step, records, original=follower.Follower.write):
    original(step, records, may_wait=False)
    return True


# The patches, the case, and words from the violation.
BUGS = {
    "vote-not-stored": (named("vote-not-persisted"), mild_case, "leaves before it is durable"),
    "early-ack": (named("ack-before-fsync"), mild_case, "before that is durable"),
    "early-ack-on-fast-path": (
        ((follower.Follower, "write", write_without_waiting),),
        partial(mild_case, fast_path=1.0),
        "before that is durable",
    ),
    "no-quorum": (named("commits-alone"), mild_case, "is durable only on"),
    "early-compaction": (((LogReplica, "compact", compact_unflushed),), mild_case, "is compacted up to"),
    "early-deletion": (((LogReplica, "compaction_index", always(1 << 40)),), mild_case, "was deleted, but"),
    "no-checkpoint": (((RaftCore, "checkpoint", always([])),), mild_case, "its vote was deleted"),
    "vote-not-recovered": (((core, "recover", without_vote),), partial(mild_case, RESTART), "but had stored"),
    "entry-not-recovered": (
        ((core, "recover", without_last_entry),),
        partial(mild_case, RESTART),
        "is not its stored one",
    ),
    "early-read": (((ReadPipeline, "_is_readable", read_one_entry_early),), mild_case, "a read runs at"),
}


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_fails_at_its_step(name):
    patches, case, words = BUGS[name]
    with patched_attributes(patches):
        assert words in run_case(case()).violation.detail


@pytest.mark.parametrize(
    ("name", "seed", "words"),
    [
        ("own-ack-before-fsync", 3, "is durable only on"),
        ("commits-old-terms", 0, "of an earlier term is committed"),
        ("one-step-membership", 0, "need not overlap"),
        ("strangers-count", 4, "with the votes of"),
        ("truncates-matched", 0, "although the leader"),
    ],
)
def test_mutant_is_reported_with_the_rule_that_it_breaks(name, seed, words):
    assert words in run_case(mutant_case(mutant_named(name), seed)).violation.detail


def follower_after_a_run():
    simulations = []
    run_case(mild_case(), simulations.append)
    return simulations[0].cluster.processes[2].host.default


def test_planted_vote_for_a_shorter_log_fails_before_the_election_ends():
    voter = follower_after_a_run().core
    request = RequestVote(voter.term + 1, voter.log.last - 1, voter.log.last_term, transfer=True)
    with patched_attributes(named("votes-for-anybody")), pytest.raises(ViolationFound, match="is behind"):
        voter.receive(0, 3, request)


def test_planted_snapshot_must_be_committed_and_not_behind_the_replica():
    replica = follower_after_a_run()
    with pytest.raises(ViolationFound, match="takes the replica back"):
        replica.on_snapshot_installed(replica.core.log.commit - 1, 0)
    with pytest.raises(ViolationFound, match="is not committed"):
        replica.on_snapshot_installed(replica.core.log.commit + 100, 0)


def test_planted_leader_without_a_committed_entry_fails_at_its_election():
    simulations = []
    run_case(mild_case(), simulations.append)
    cluster = simulations[0].cluster
    candidate = cluster.processes[2].host.default.core
    candidate.log.truncate(candidate.log.commit)
    candidate.elections.term += 1
    cluster.oracle.histories.groups[0].voters[candidate.term, 2] = {1, 3}
    with pytest.raises(ViolationFound, match="without committed entry"):
        candidate.as_leader.begin(0)


def test_oracles_do_not_change_a_run():
    case = mild_case(RESTART, fast_path=0.9)
    result = run_case(case)
    assert result.violation is None
    assert result == run_case(replace(case, is_strict=False))


def test_case_saved_without_the_flag_keeps_its_verdict_with_a_planted_bug():
    saved = json.loads(encode_case(mild_case()))
    del saved["is_strict"]
    with patched_attributes(named("ack-before-fsync")):
        assert run_case(decode_case(json.dumps(saved).encode())).violation is None


def test_planted_conflict_after_a_fork_fails_only_among_the_nodes_that_went_back():
    simulations = []
    run_case(mild_case(), simulations.append)
    cluster = simulations[0].cluster
    cluster.oracle.has_forked = True
    cluster.oracle.abandon_history(outsiders={3})

    def apply(node):
        cluster.oracle.check_entry(node, cluster.processes[node].host.default, 1, Entry(node, COMMAND, b""))

    apply(3)
    apply(1)
    with pytest.raises(ViolationFound, match="state-machine-safety"):
        apply(2)


def test_planted_second_entry_in_one_term_fails_a_keyspace_that_may_lose_writes():
    simulations = []
    case = case_of(1, nodes=3, duration_ms=500, protocol="primary-backup-async")
    assert run_case(replace(case, faults=()), simulations.append).violation is None
    replicas = simulations[0].cluster.processes[1].host.router.log_replicas()
    replica = next(each for each in replicas if each.name.startswith(NAME))
    other = Committed(replica.machine.applied, replica.machine.applied_term, COMMAND, b"other")
    with pytest.raises(ViolationFound, match="two different entries"):
        replica.commit([other])
