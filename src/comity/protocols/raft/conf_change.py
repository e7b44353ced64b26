"""Requests to change the members of a Raft group, as its leader takes them (paper section 6; thesis 4)."""

from __future__ import annotations

from comity.protocols.raft.configurations import Change, Configurations, after, describe, joint
from comity.protocols.raft.options import RaftOptions
from comity.replica import (
    REASON_BUSY,
    REASON_INVALID,
    Done,
    Members,
    NodeId,
    Outcome,
    Refused,
    Reply,
    RequestId,
)
from comity.replica.logged import REPLICATE, Progress, Replicator


class ConfChanges:
    """The change that is on its way, and who may become a voter."""

    def __init__(self, options: RaftOptions, configurations: Configurations, followers: Replicator) -> None:
        self.options = options
        self.configurations = configurations
        self.followers = followers
        self.request: RequestId | None = None

    def begin(self, now_ns: int, request: RequestId, change: Change) -> Members | None:
        """The first configuration of a change, to be appended; None where the request is answered already."""
        self.request = request
        members, own = self.configurations.members, self.followers.node
        try:
            target = after(members, change)
        except ValueError as error:
            self.answer(Refused(REASON_INVALID, str(error), own))
            return None
        laggards = [node for node in target.voters if not self.level(now_ns, node)]
        if target == members:
            self.answer(Done(describe(members)))
        elif laggards:
            detail = f"still catching up: {', '.join(map(str, laggards))}"
            self.answer(Refused(REASON_BUSY, detail, own))
        else:
            return self.first_step(target)
        return None

    def first_step(self, target: Members) -> Members:
        """A joint configuration where voters change, else the target itself."""
        members = self.configurations.members
        return target if target.voters == members.voters else joint(members, target)

    def answer(self, outcome: Outcome) -> None:
        """Say how it went, if a request is on its way."""
        if self.request is not None:
            self.followers.log.disk.effects.reply.append(Reply(self.request, outcome))
            self.request = None

    def level(self, now_ns: int, node: NodeId) -> bool:
        """Whether a node that is to become a voter would not hold the group up (thesis 4.2.1)."""
        peer = self.followers.progress[node]
        alive = now_ns - peer.heard_ns < self.options.election_ns
        return self.configurations.members.votes(node) or (alive and self.near(peer))

    def near(self, peer: Progress) -> bool:
        """Whether a follower lacks little."""
        return peer.state is REPLICATE and peer.match + self.options.promote_lag >= self.followers.log.last

    def caught_up(self) -> tuple[NodeId, ...]:
        """The others that vote, and the learners that could from now on."""
        votes = self.configurations.members.votes
        return tuple(peer.node for peer in self.followers.peers if votes(peer.node) or self.near(peer))
