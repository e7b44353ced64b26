"""What the replicas of a Raft group have promised and decided, as an observer of all nodes knows it."""

from collections.abc import Collection
from typing import NamedTuple

from comity.replica import Members


def is_quorum(members: Members, nodes: set[int]) -> bool:
    """Return whether `nodes` include a majority of the voters, and during a change of the old voters too."""
    voters, outgoing = members.voters, members.outgoing
    if outgoing and 2 * len(nodes.intersection(outgoing)) <= len(outgoing):
        return False
    return 2 * len(nodes.intersection(voters)) > len(voters)


class LeaderLog(NamedTuple):
    """The terms in a leader's log: those after `base` when it was elected, and then its own."""

    term: int
    base: int
    inherited: list[int]

    def term_at(self, index: int) -> int | None:
        """Return the term that the leader has or will have at `index`, or None if it is compacted."""
        if index > self.base + len(self.inherited):
            return self.term
        return self.inherited[index - self.base - 1] if index > self.base else None


class GroupHistory:
    """The promises, which justify a replica's steps, and the decisions, which bind all later steps."""

    def __init__(self) -> None:
        self.voters: dict[tuple[int, int], set[int]] = {}
        """(term, candidate) -> the nodes that have sent it a durable vote."""
        self.acknowledged: dict[int, dict[int, int]] = {}
        """Term -> node -> the highest durable index that it has acknowledged in that term."""
        self.ever_committed = 0
        """The highest index that a leader has committed, even in an abandoned history."""
        self.leader_logs: dict[int, LeaderLog] = {}
        self.commits: dict[int, int] = {}
        """Term -> the highest index that its leader has committed."""
        self.committed = 0
        """The highest of `commits`."""
        self.memberships: dict[int, bytes] | None = {}
        """The committed membership entries by index, or None once a history has been abandoned."""

    def abandon(self) -> None:
        """Forget the decisions. Promises stay, because nodes that remember them may rely on them."""
        self.leader_logs, self.commits, self.committed, self.memberships = {}, {}, 0, None

    def committed_term_at(self, index: int) -> int | None:
        """Return the term of a committed entry, or None if it is unknown."""
        logs = (self.leader_logs.get(term) for term, commit in self.commits.items() if commit >= index)
        return next((term for log in logs if log and (term := log.term_at(index))), None)


class Histories:
    """The histories of a cluster's Raft groups."""

    def __init__(self) -> None:
        self.groups: dict[int, GroupHistory] = {}
        self.exempt: set[int] = set()
        """The groups whose records are not checked: they were dropped, or do not use Raft."""
        self.outsiders: Collection[int] = ()
        """The nodes that remember an abandoned history. They are not held to the decisions of the others."""

    def abandon(self, outsiders: Collection[int]) -> None:
        """Begin new histories, because all nodes but `outsiders` have gone back to earlier copies."""
        self.outsiders = outsiders
        for history in self.groups.values():
            history.abandon()
