"""Mutants of Raft."""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from comity.protocols.raft import RaftCore
from comity.protocols.raft.conf_change import ConfChanges
from comity.protocols.raft.configurations import Configurations
from comity.protocols.raft.elections import Elections
from comity.protocols.raft.follower import RaftFollower
from comity.protocols.raft.leader import RaftLeader
from comity.protocols.raft.messages import AppendReply
from comity.protocols.raft.records import hard_state_record
from comity.replica import Members, NodeId, Record, Send
from comity.replica.logged import DurableLog, Entry
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import LEADERS_CUT_OFF, MS, often, world
from comity.simulator.settings import Settings


class TruncatingLog(DurableLog):
    """A buggy log that truncates matching entries when a delayed Append arrives."""

    __slots__ = ()

    def first_new(self, previous: int, entries: list[Entry]) -> int:
        """Treat every entry as new, even those already in the log."""
        return 0


_write_hard_state, _start = Elections.write_hard_state, RaftCore.start
"""The original methods, which the mutants wrap."""


def write_no_vote(self: Elections) -> None:
    """Persist the term without the vote."""
    _write_hard_state(self)
    self.disk.effects.write[-1] = hard_state_record(self.term, 0)


def acknowledge_at_once(self: RaftFollower, leader: NodeId, reply: AppendReply) -> None:
    """Acknowledge entries without waiting for fsync."""
    self.disk.effects.send.append(Send(leader, reply))


def has_whole_lease(self: RaftLeader, now_ns: int) -> bool:
    """Use the full election timeout as the lease, with no margin for clock drift."""
    lasts = now_ns < self.rounds.confirmed_ns + self.options.election_ns
    return self.options.lease_reads and self.transfer.timeout_now_term != self.elections.term and lasts


def start_with_all_committed(self: RaftCore, now_ns: int) -> None:
    """Start with the entire log marked as committed."""
    _start(self, now_ns)
    if self.log.commit < self.log.last:
        self.log.commit_to(self.log.last)
        self.configurations.commit_to(self.log.last)


def checkpoint_without_vote(self: RaftCore) -> list[Record]:
    """Begin a WAL segment with the term, but without the vote."""
    return [hard_state_record(self.term, 0), *self.log.checkpoint(), *self.committed_terms.checkpoint()]


def all_other_members(self: Elections) -> list[NodeId]:
    """Request votes from all members, including learners."""
    return sorted(self.configurations.everyone() - {self.node})


def any_quorum(self: Members, nodes: Collection[NodeId]) -> bool:
    """Accept any set of nodes as large as a majority of the voters, even if they are not voters."""
    return 2 * len(nodes) > len(self.voters)


def quorum_value_with_non_voters(
    self: Configurations, records: Mapping[NodeId, Any], value_of: Callable[[Any], int]
) -> int:
    """Compute the quorum index over all nodes, including non-voters."""
    return sorted(map(value_of, records.values()), reverse=True)[len(self.members.voters) // 2]


split_leaders = world(Settings(), LEADERS_CUT_OFF)
"""A scenario in which the leader is repeatedly isolated, crashed or replaced."""

voter_and_leader_crashes = world(
    Settings(
        jitter_us=30_000,
        fsync_us=(150, 500),
        options={"pre_vote": False, "heartbeat_ns": 20 * MS, "election_ns": 60 * MS},
    ),
    often("freeze-links", 700, 1000, 2000),
    often("crash-voters", 300, 1000),
    often("crash-leader", 200, 5, 20),
)
"""A scenario in which two nodes cannot reach each other, while voters and leaders crash and restart."""

figure_eight = world(
    Settings(
        latency_us=500,
        jitter_us=3000,
        fsync_us=(150, 2000),
        options={
            "max_append_bytes": 1,
            "max_inflight_messages": 1,
            "heartbeat_ns": 20 * MS,
            "election_ns": 60 * MS,
            "election_max_ns": 120 * MS,
            "hint_max_ns": 30 * MS,
        },
    ),
    often("crash-young-leaders", 5_000, 5_000),
    often("isolate freeze-links", 500, 50, 200),
)
"""The scenario of the Raft paper's figure 8: leaders crash early in their terms while replicating slowly."""

bad_clocks = world(
    plans.quick(drift_ppm=150_000, lease=True, options={"election_max_ns": 520 * MS, "hint_max_ns": 20 * MS}),
    often("isolate-leader", 700, 900, 1500),
)
"""A scenario with leases, partitioned leaders, and clock rates that differ widely within the
declared bound.
"""

memberships = world(
    Settings(latency_us=500, jitter_us=1500, loss=0.02),
    often("replace replace replace split isolate-leader crash-leader", 250, 200, 600, 1200),
)
"""A scenario that replaces several members at once during partitions."""

removals_and_rejoins = world(
    Settings(latency_us=500, jitter_us=1500, loss=0.02),
    often("remove", 250, 0),
    often("split isolate-leader crash-leader", 300, 200, 600, 1200),
)
"""A scenario in which voters are removed, re-added as learners and promoted during partitions."""

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="vote-not-persisted",
        wrong="a node forgets its vote when it crashes",
        rule="a node votes once per term and persists the vote first (Raft paper 5.2, figure 2)",
        replacements=((Elections, "write_hard_state", write_no_vote),),
        plan=voter_and_leader_crashes,
        nodes=3,
    ),
    Mutant(
        name="checkpoint-without-vote",
        wrong="a new WAL segment resets the stored vote",
        rule="a node keeps its vote for as long as it is in that term (Raft paper, figure 2)",
        replacements=((RaftCore, "checkpoint", checkpoint_without_vote),),
        nodes=3,
    ),
    Mutant(
        name="ack-before-fsync",
        wrong="a follower acknowledges entries that are not durable",
        rule="entries are durable before they are acknowledged (Raft paper, figure 2)",
        replacements=((RaftFollower, "acknowledge", acknowledge_at_once),),
        plan=plans.storm,
        nodes=3,
    ),
    Mutant(
        name="own-ack-before-fsync",
        wrong="a leader counts its own copy before it is durable",
        rule="a leader counts its own copy only after fsync (Raft thesis 10.2.1)",
        replacements=((RaftLeader, "own_match", lambda role: role.log.last),),
        plan=plans.storm,
        nodes=3,
    ),
    Mutant(
        name="commits-old-terms",
        wrong="an entry of an earlier term is committed by counting replicas",
        rule="only entries of the current term are committed by counting (Raft paper 5.4.2, figure 8)",
        replacements=((RaftLeader, "may_commit", always(True)),),
        plan=figure_eight,
    ),
    Mutant(
        name="read-before-own-term",
        wrong="a new leader serves reads before its no-op entry is committed",
        rule="a leader knows the commit index only after it commits in its term (Raft thesis 6.4)",
        replacements=((RaftLeader, "may_serve_reads", always(True)),),
        plan=plans.storm,
    ),
    Mutant(
        name="deposed-leader-reads",
        wrong="a leader serves reads without confirming its leadership",
        rule="a read needs a heartbeat round or a lease (Raft thesis 6.4)",
        replacements=((RaftLeader, "can_read_under_lease", lambda role, now_ns: role.may_serve_reads()),),
        plan=world(Settings(options={"check_quorum": False}), LEADERS_CUT_OFF),
    ),
    Mutant(
        name="lease-ignores-drift",
        wrong="the lease does not allow for clock drift",
        rule="a lease expires before any other node can start an election (Raft thesis 6.4.1)",
        replacements=((RaftLeader, "has_lease", has_whole_lease),),
        plan=bad_clocks,
        nodes=3,
        per_second=250,
    ),
    Mutant(
        name="one-step-membership",
        wrong="several members change in one step, without a joint configuration",
        rule="old and new majorities must overlap (Raft paper 6, thesis 4.3)",
        replacements=((ConfChanges, "first_step", lambda changes, target: target),),
        plan=memberships,
    ),
    Mutant(
        name="strangers-count",
        wrong="learners and departing nodes count towards quorums",
        rule="only voters in the configuration count (Raft thesis 4.2.1, 4.2.2)",
        replacements=(
            (Elections, "other_voters", all_other_members),
            (Members, "quorum", any_quorum),
            (Configurations, "quorum_value", quorum_value_with_non_voters),
        ),
        plan=removals_and_rejoins,
    ),
    Mutant(
        name="truncates-matched",
        wrong="a delayed Append truncates entries that match",
        rule="only conflicting entries are truncated (Raft paper 5.3, figure 2)",
        replacements=((RaftCore, "log_type", TruncatingLog),),
        plan=plans.mixed_faults,
    ),
    Mutant(
        name="commit-ahead-after-restart",
        wrong="after a restart the whole log counts as committed",
        rule="a restarted node learns the commit index from the leader (Raft paper, figure 2)",
        replacements=((RaftCore, "start", start_with_all_committed),),
        plan=plans.storm,
    ),
    Mutant(
        name="votes-for-anybody",
        wrong="a node votes for a candidate that lacks committed entries",
        rule="a candidate's log must be at least as up to date as the voter's (Raft paper 5.4.1)",
        replacements=((Elections, "is_up_to_date", always(True)),),
        plan=plans.storm,
    ),
    Mutant(
        name="commits-alone",
        wrong="a leader commits entries that only it holds",
        rule="a majority holds every committed entry (Raft paper 5.3)",
        replacements=((RaftLeader, "quorum_match", lambda role: role.log.durable),),
        plan=split_leaders,
    ),
    Mutant(
        name="commit-beyond-match",
        wrong="a follower commits entries without checking that its log matches",
        rule="commitIndex = min(leaderCommit, index of last new entry) (Raft paper, figure 2)",
        replacements=((RaftFollower, "committable_index", lambda role, index: min(index, role.log.last)),),
        plan=split_leaders,
    ),
)
