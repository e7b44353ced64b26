"""The members of a Raft group, and how they change: joint consensus (paper section 6; thesis 4).

A change of voters goes through a joint configuration, in which every decision needs a majority of the old and
of the new voters. Learners come and go in one step, for no majority changes.
"""

from __future__ import annotations

from collections.abc import Mapping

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
    """The committed configuration, then those that were appended after it.

    A configuration is in force from the moment it is in the log (thesis 4.1).
    """

    def __init__(self, initial: Members, recovered: Recovered, log: Log) -> None:
        self.initial = initial
        """The members of the beginning, for a state machine that never saw a change."""
        try:
            self.install(recovered.applied if recovered.members else 0, recovered.members)
            self.follow(log, recovered.applied + 1)
        except msgspec.DecodeError as error:
            raise UnusableRecord(f"a durable membership cannot be read: {error}") from None

    def install(self, index: int, encoded: bytes) -> None:
        """The state machine stands at `index`, and its members are these; empty where they never changed."""
        members = decode_members(encoded) if encoded else self.initial
        self.held = [(index, members)]
        """(index, membership) in the order of the log."""
        self.members = members
        """The configuration in force."""

    def append(self, index: int, members: Members) -> None:
        """An entry of the log holds another configuration."""
        self.held.append((index, members))
        self.members = members

    def follow(self, log: Log, first: int) -> None:
        """The log has other entries from `first` on: so it has other configurations."""
        while len(self.held) > 1 and self.held[-1][0] >= first:
            self.held.pop()
        self.members = self.held[-1][1]
        for index, entry in enumerate(log.entries[first - log.base - 1 :], first):
            if entry.kind == MEMBERS:
                self.append(index, decode_members(entry.payload))

    def committed(self, index: int) -> None:
        """The log is committed up to `index`."""
        while len(self.held) > 1 and self.held[1][0] <= index:
            self.held.pop(0)

    @property
    def changing(self) -> bool:
        """Whether a change is not committed, or leads to another."""
        return self.members.joint or len(self.held) > 1

    def everyone(self) -> set[NodeId]:
        """The members of any of them. Those that leave are sent the entry that removes them."""
        return {node for _, members in self.held for node in members.everyone()}

    def votes(self, node: NodeId) -> bool:
        """Whether a node votes in any of them: while a configuration without it is not committed, it may
        still be needed (thesis 4.2.2)."""
        return any(members.votes(node) for _, members in self.held)

    def agreed(self, values: Mapping[NodeId, int]) -> int:
        """The largest value that a majority of each voter set has reached; 0 without voters.

        With matches it is the index that may be committed (paper 5.3, 5.4), with rounds the one that confirms
        the leader.
        """
        members = self.members
        value = _majority_floor([values[voter] for voter in members.voters])
        if members.outgoing:
            return min(value, _majority_floor([values[voter] for voter in members.outgoing]))
        return value

    def flaw(self, commit: int, first_index: int) -> str:
        """What contradicts itself; empty where nothing does. first_index: of a leader, its first entry;
        else 0."""
        members, (previous_index, previous) = self.members, self.held[0]
        if members is not self.held[-1][1] or previous_index > commit:
            return f"the newest configuration is not in force, or {previous_index} counts as committed"
        if any(members.votes(node) for node in members.learners):
            return "a learner has a vote"
        for index, later in self.held[1:]:
            if index <= commit:
                return f"configuration {index} is committed"
            known = previous_index > 0 or first_index  # What a new node was told may be old.
            entering = later.outgoing == previous.voters and not previous.joint
            if known and later.voters != previous.voters and not entering:
                return f"majorities of configurations {previous_index} and {index} need not meet"
            previous_index, previous = index, later
        if first_index and sum(index > first_index for index, _ in self.held[1:]) > 1:
            return "two membership changes overlap"
        return ""


def _majority_floor(values: list[int]) -> int:
    values.sort()
    return values[(len(values) - 1) // 2] if values else 0


def after(members: Members, change: Change) -> Members:
    """The configuration a change leads to in the end, from one that is not joint.

    Raises `ValueError`, with a sentence for people, where the change makes no sense.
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
            strangers = sorted({*nodes} - voters - learners)
            if strangers:
                raise ValueError(f"not members yet: {', '.join(map(str, strangers))}; add them first")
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


def joint(members: Members, target: Members) -> Members:
    """The joint configuration on the way from one to the other."""
    known = {member.node: member for member in (*members.known, *target.known)}
    return Members(
        voters=target.voters,
        outgoing=members.voters,
        learners=tuple(node for node in target.learners if node not in members.voters),
        known=tuple(sorted(known.values())),
    )


def left(members: Members) -> Members:
    """The configuration after a joint one."""
    everyone = {*members.voters, *members.learners}
    return Members(
        voters=members.voters,
        learners=members.learners,
        known=tuple(member for member in members.known if member.node in everyone),
    )


def describe(members: Members) -> dict[str, list[int]]:
    """A configuration for people and JSON."""
    return {
        "voters": list(members.voters),
        "outgoing": list(members.outgoing),
        "learners": list(members.learners),
    }
