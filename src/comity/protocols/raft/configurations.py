"""Raft membership changes by joint consensus (paper section 6; thesis 4).

A change of voters goes through a joint configuration, in which every decision needs a majority of the old
voters and of the new ones. Learners are added and removed in one step, because they affect no majority.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from comity.replica import (
    AddMember,
    Members,
    NodeId,
    PromoteMember,
    Recovered,
    RemoveMember,
    ReplaceMembers,
    UnusableRecord,
    decode_members,
)
from comity.replica.logged import MEMBERS, Log

Change = AddMember | PromoteMember | RemoveMember | ReplaceMembers


class Configurations:
    """The last committed configuration and the uncommitted ones that follow it in the log.

    A configuration takes effect as soon as it is appended (thesis 4.1).
    """

    def __init__(self, initial: Members, recovered: Recovered, log: Log) -> None:
        self.initial = initial
        """The bootstrap membership, used until the state machine has applied a membership change."""
        try:
            self.install(recovered.applied if recovered.members else 0, recovered.members)
            self.reload_from(log, recovered.applied + 1)
        except msgspec.DecodeError as error:
            raise UnusableRecord(f"a durable membership cannot be read: {error}") from None

    def install(self, index: int, encoded: bytes) -> None:
        """Reset to the membership of a snapshot at `index`. An empty `encoded` means the bootstrap one."""
        members = decode_members(encoded) if encoded else self.initial
        self.entries = [(index, members)]
        """(index, membership) pairs in log order. Only the first is committed."""
        self.members = members
        """The active configuration: always the last of `entries`."""

    def append(self, index: int, members: Members) -> None:
        """Activate the configuration that was appended to the log at `index`."""
        self.entries.append((index, members))
        self.members = members

    def reload_from(self, log: Log, first: int) -> None:
        """Rebuild the configurations from index `first` on, after the log was appended to or overwritten."""
        while len(self.entries) > 1 and self.entries[-1][0] >= first:
            self.entries.pop()
        self.members = self.entries[-1][1]
        for index, entry in enumerate(log.entries[first - log.base - 1 :], first):
            if entry.kind == MEMBERS:
                self.append(index, decode_members(entry.payload))

    def commit_to(self, index: int) -> None:
        """Forget the configurations that are superseded by one committed at or below `index`."""
        while len(self.entries) > 1 and self.entries[1][0] <= index:
            self.entries.pop(0)

    @property
    def changing(self) -> bool:
        """Whether a membership change is in progress: the configuration is joint or uncommitted."""
        return self.members.joint or len(self.entries) > 1

    def everyone(self) -> set[NodeId]:
        """Return the members of all tracked configurations, including nodes that are being removed."""
        return {node for _, members in self.entries for node in members.everyone()}

    def is_voter(self, node: NodeId) -> bool:
        """Return True if `node` is a voter in any tracked configuration.

        A node may still be needed as leader until its removal is committed (thesis 4.2.2).
        """
        return any(members.votes(node) for _, members in self.entries)

    def quorum_value(self, records: Mapping[NodeId, Any], value_of: Callable[[Any], int] = int) -> int:
        """Return the largest value that a majority of each voter set has reached, or 0 without voters.

        `value_of` reads a node's value from its record. Given match indexes, the result is the candidate
        commit index (paper 5.3, 5.4). Given heartbeat rounds, it is the latest round that confirms
        leadership.
        """
        members = self.members
        values = sorted(map(value_of, map(records.__getitem__, members.voters)), reverse=True)
        value = values[len(values) // 2] if values else 0
        if members.outgoing:
            values = sorted(map(value_of, map(records.__getitem__, members.outgoing)), reverse=True)
            return min(value, values[len(values) // 2])
        return value

    def find_violation(self, commit: int, first_index: int) -> str:
        """Describe a violated invariant, or return "".

        `first_index` is the index of the first entry of the term on a leader, and 0 on other replicas.
        """
        members, (previous_index, previous) = self.members, self.entries[0]
        if members is not self.entries[-1][1] or previous_index > commit:
            return f"the latest configuration is not active, or {previous_index} is wrongly marked committed"
        if members.learners and any(map(members.votes, members.learners)):
            return "a learner has a vote"
        if len(self.entries) == 1:
            return ""
        for index, later in self.entries[1:]:
            if index <= commit:
                return f"configuration {index} is committed, but still marked as pending"
            known = previous_index > 0 or first_index  # A joining node's bootstrap membership may be stale.
            entering = later.outgoing == previous.voters and not previous.joint
            if known and later.voters != previous.voters and not entering:
                return f"majorities of configurations {previous_index} and {index} need not intersect"
            previous_index, previous = index, later
        if first_index and sum(index > first_index for index, _ in self.entries[1:]) > 1:
            return "two membership changes overlap"
        return ""


def apply_change(members: Members, change: Change) -> Members:
    """Return the final configuration that results from applying `change` to the non-joint `members`.

    Raises `ValueError` with a message for the operator if the change is invalid.
    """
    voters, learners, known = set(members.voters), set(members.learners), list(members.known)
    match change:
        case AddMember(member):
            if member.node < 1:
                raise ValueError(f"a node ID must be 1 or more, not {member.node}")
            if member in known and member.node in members.everyone():
                raise ValueError(f"node {member.node} is already a member")
            if member.node not in voters:
                learners.add(member.node)
            known = [other for other in known if other.node != member.node] + [member]
        case PromoteMember(node):
            if node not in learners:
                raise ValueError(f"node {node} is not a learner")
            learners.remove(node)
            voters.add(node)
        case RemoveMember(node):
            if node not in voters and node not in learners:
                raise ValueError(f"node {node} is not a member")
            voters.discard(node)
            learners.discard(node)
        case ReplaceMembers(nodes):
            unknown = sorted({*nodes} - voters - learners)
            if unknown:
                raise ValueError(f"not members yet: {', '.join(map(str, unknown))}; add them first")
            voters = set(nodes)
            learners -= voters
    if not voters:
        raise ValueError("the last voter cannot be removed")
    everyone = voters | learners
    return Members(
        voters=tuple(sorted(voters)),
        learners=tuple(sorted(learners)),
        known=tuple(sorted(member for member in known if member.node in everyone)),
    )


def enter_joint(members: Members, target: Members) -> Members:
    """Return the joint configuration between `members` and `target`."""
    known = {member.node: member for member in (*members.known, *target.known)}
    return Members(
        voters=target.voters,
        outgoing=members.voters,
        learners=tuple(node for node in target.learners if node not in members.voters),
        known=tuple(sorted(known.values())),
    )


def leave_joint(members: Members) -> Members:
    """Return the configuration that follows the joint configuration `members`."""
    everyone = {*members.voters, *members.learners}
    return Members(
        voters=members.voters,
        learners=members.learners,
        known=tuple(member for member in members.known if member.node in everyone),
    )


def describe(members: Members) -> dict[str, list[int]]:
    """Return a configuration as a JSON-compatible dict."""
    return {
        "voters": list(members.voters),
        "outgoing": list(members.outgoing),
        "learners": list(members.learners),
    }
