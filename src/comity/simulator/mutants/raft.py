"""Wrong Rafts."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from comity.protocols.raft import RaftCore
from comity.protocols.raft.conf_change import ConfChanges
from comity.protocols.raft.configurations import Configurations
from comity.protocols.raft.elections import Elections
from comity.protocols.raft.messages import AppendReply
from comity.protocols.raft.records import hard_state_record
from comity.replica import Members, NodeId, Send
from comity.replica.logged import DurableLog, Entry
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import LEADERS_CUT_OFF, MS, often, world
from comity.simulator.settings import Settings


class TruncatingLog(DurableLog):
    """Entries that it holds already are dropped when an old Append comes late."""

    __slots__ = ()

    def first_new(self, previous: int, entries: list[Entry]) -> int:
        """Everything counts as new."""
        return 0


_write_hard_state, _start = Elections.write_hard_state, RaftCore.start


def write_no_vote(self: Elections) -> None:
    """The term is written down, the vote is not."""
    _write_hard_state(self)
    self.disk.effects.write[-1] = hard_state_record(self.term, 0)


def acknowledge_at_once(self: RaftCore, leader: NodeId, reply: AppendReply) -> None:
    """In the lane that waits for nothing."""
    self.effects.send.append(Send(leader, reply))


def has_whole_lease(self: RaftCore, now_ns: int) -> bool:
    """The lease lasts for an election timeout, unshortened."""
    lasts = now_ns < self.rounds.confirmed_ns + self.options.election_ns
    return self.options.lease_reads and self.handover.told_term != self.elections.term and lasts


def start_with_all_committed(self: RaftCore, now_ns: int) -> None:
    """Commit to the end of the log."""
    _start(self, now_ns)
    if self.log.commit < self.log.last:
        self.commit_to(self.log.last)


def follow_blindly(self: RaftCore, index: int) -> None:
    """Commit whatever the log holds there."""
    index = min(index, self.log.last)
    if index > self.log.commit and not self.incoming.installing:
        self.commit_to(index)


def everyone_else(self: Elections) -> list[NodeId]:
    """Whoever is sent the log is asked for a vote."""
    return sorted(self.configurations.everyone() - {self.node})


def any_quorum(self: Members, nodes: Collection[NodeId]) -> bool:
    """As many nodes as are a majority of the voters, whoever they are."""
    return 2 * len(nodes) > len(self.voters)


def agreed_by_any(self: Configurations, values: Mapping[NodeId, int]) -> int:
    """What as many nodes have reached as are a majority of the voters, whoever they are."""
    return sorted(values.values(), reverse=True)[len(self.members.voters) // 2]


split_leaders = world(Settings(), LEADERS_CUT_OFF)

bounces = world(
    Settings(options={"pre_vote": False}),
    often("freeze-links", 700, 1000, 2000),
    often("crash-voters crash-leader", 200, 300, 700),
)
"""Two nodes that cannot speak to each other, while others crash and are back at once."""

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
"""Leaders crash early in their term, again and again, while they replicate one entry a message."""

bad_clocks = world(
    plans.quick(drift_ppm=150_000, lease=True, options={"election_max_ns": 520 * MS, "hint_max_ns": 20 * MS}),
    often("isolate-leader", 700, 900, 1500),
)
"""Clock rates that differ a lot, within a bound that is declared; leases; leaders cut off."""

memberships = world(
    Settings(latency_us=500, jitter_us=1500, loss=0.02),
    often("replace replace replace split isolate-leader crash-leader", 250, 200, 600, 1200),
)
"""Changes of several members at once while parts of the cluster are cut off."""

comings_and_goings = world(
    Settings(latency_us=500, jitter_us=1500, loss=0.02),
    often("remove", 250, 0),
    often("split isolate-leader crash-leader", 300, 200, 600, 1200),
)
"""Voters go, come back to learn, and vote again, while parts of the cluster are cut off."""

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="vote-not-persisted",
        wrong="a node forgets its vote when it crashes",
        rule="a node votes once per term and persists the vote first (Raft paper 5.2, figure 2)",
        replacements=((Elections, "write_hard_state", write_no_vote),),
        plan=bounces,
        nodes=3,
    ),
    Mutant(
        name="ack-before-fsync",
        wrong="a follower acknowledges entries that are not durable",
        rule="entries are durable before they are acknowledged (Raft paper, figure 2)",
        replacements=((RaftCore, "acknowledge", acknowledge_at_once),),
        plan=plans.storm,
        nodes=3,
    ),
    Mutant(
        name="own-ack-before-fsync",
        wrong="a leader counts its own copy before it is durable",
        rule="a leader counts its own copy only after fsync (Raft thesis 10.2.1)",
        replacements=((RaftCore, "own_match", lambda core: core.log.last),),
        plan=plans.storm,
        nodes=3,
    ),
    Mutant(
        name="commits-old-terms",
        wrong="an entry of an earlier term is committed by counting replicas",
        rule="only entries of the current term are committed by counting (Raft paper 5.4.2, figure 8)",
        replacements=((RaftCore, "may_commit", always(True)),),
        plan=figure_eight,
    ),
    Mutant(
        name="read-before-own-term",
        wrong="a new leader serves reads before its no-op entry is committed",
        rule="a leader knows the commit index only after it commits in its term (Raft thesis 6.4)",
        replacements=((RaftCore, "may_serve_reads", always(True)),),
        plan=plans.storm,
    ),
    Mutant(
        name="deposed-leader-reads",
        wrong="a leader serves reads without confirming its leadership",
        rule="a read needs a heartbeat round or a lease (Raft thesis 6.4)",
        replacements=((RaftCore, "serves_at_once", lambda core, now_ns: core.may_serve_reads()),),
        plan=world(Settings(options={"check_quorum": False}), LEADERS_CUT_OFF),
    ),
    Mutant(
        name="lease-ignores-drift",
        wrong="the lease does not allow for clock drift",
        rule="a lease expires before any other node can start an election (Raft thesis 6.4.1)",
        replacements=((RaftCore, "has_lease", has_whole_lease),),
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
            (Elections, "other_voters", everyone_else),
            (Members, "quorum", any_quorum),
            (Configurations, "agreed", agreed_by_any),
        ),
        plan=comings_and_goings,
    ),
    Mutant(
        name="truncates-matched",
        wrong="a delayed Append truncates entries that match",
        rule="only conflicting entries are truncated (Raft paper 5.3, figure 2)",
        replacements=((RaftCore, "log_type", TruncatingLog),),
        plan=plans.confusion,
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
        replacements=((Elections, "up_to_date", always(True)),),
        plan=split_leaders,
    ),
    Mutant(
        name="commits-alone",
        wrong="a leader commits entries that only it holds",
        rule="a majority holds every committed entry (Raft paper 5.3)",
        replacements=((RaftCore, "agreed_match", lambda core: core.log.durable),),
        plan=split_leaders,
    ),
    Mutant(
        name="commit-beyond-match",
        wrong="a follower commits entries without checking that its log matches",
        rule="commitIndex = min(leaderCommit, index of last new entry) (Raft paper, figure 2)",
        replacements=((RaftCore, "follow_commit", follow_blindly),),
        plan=split_leaders,
    ),
)
