"""Mutants that mistake an abandoned history for the one that followed a return to disk snapshots."""

from __future__ import annotations

from comity.node.control.old_copies import OldCopies
from comity.protocols.raft.committed_terms import CommittedTerms
from comity.protocols.raft.elections import Elections
from comity.protocols.raft.follower import RaftFollower
from comity.protocols.raft.leader import RaftLeader
from comity.replica.logged import DurableLog
from comity.simulator.mutants.mutation import Mutant, Replacement, always

NO_FALSE_REPLY = "a node that remembers an abandoned history gives no false reply"


def _mutant(name: str, wrong: str, rule: str, replacement: Replacement) -> Mutant:
    return Mutant(name=name, wrong=wrong, rule=rule, replacements=(replacement,), rewinds=True)


MUTANTS: tuple[Mutant, ...] = (
    _mutant(
        "restart-repeats-term",
        "the first election after a restart takes the next term",
        "two histories share no term after they have parted",
        (Elections, "next_term", lambda self: self.term + 1),
    ),
    _mutant(
        "other-history-gets-votes",
        "the terms that come with a vote request or a snapshot are not compared",
        "an abandoned history never overwrites the one that followed it",
        (CommittedTerms, "are_missing_from", always(False)),
    ),
    _mutant(
        "compacted-entries-always-match",
        "a leader's entries are not compared with a log that is compacted beyond them",
        NO_FALSE_REPLY,
        (DurableLog, "check_compacted", always(None)),
    ),
    _mutant(
        "read-index-of-other-history",
        "a follower reads at an index that its own log has in another term",
        NO_FALSE_REPLY,
        (RaftFollower, "may_read_at", always(True)),
    ),
    _mutant(
        "longer-log-is-not-probed",
        "a leader takes a follower that reports more than its own log for silent",
        "a node that remembers an abandoned history is told so",
        (RaftLeader, "keep_probing", always(None)),
    ),
    _mutant(
        "abandoned-node-keeps-refusing",
        "a node goes on refusing old copies that have continued without it",
        "a restored majority stays in service",
        (OldCopies, "_knows_two_histories", always(False)),
    ),
)
