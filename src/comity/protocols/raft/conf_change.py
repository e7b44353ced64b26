"""The leader's handling of Raft membership change requests (paper section 6; thesis 4)."""

from comity.protocols.raft.configurations import Change, Configurations, apply_change, describe, enter_joint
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
from comity.replica.logged import Progress, Replicator

CHANGE_IN_PROGRESS = "another membership change is in progress"
LEADER_IS_NEW = "the new leader has not committed an entry yet; nothing was changed; try again"


class ConfChanges:
    """Validates membership change requests and tracks the one in progress."""

    def __init__(self, options: RaftOptions, configurations: Configurations, followers: Replicator) -> None:
        self.options = options
        self.configurations = configurations
        self.followers = followers
        self.request: RequestId | None = None
        """The membership change request that awaits its reply, if any."""

    def begin(self, now_ns: int, request: RequestId, change: Change) -> Members | None:
        """Return the first configuration to append for `change`, or None if the request was
        answered at once.
        """
        self.request = request
        members, own = self.configurations.members, self.followers.node
        try:
            target = apply_change(members, change)
        except ValueError as error:
            self.reply(Refused(REASON_INVALID, str(error), own))
            return None
        laggards = [node for node in target.voters if not self.is_ready_to_vote(now_ns, node)]
        if target == members:
            self.reply(Done(describe(members)))
        elif laggards:
            detail = f"still catching up: {', '.join(map(str, laggards))}"
            self.reply(Refused(REASON_BUSY, detail, own))
        else:
            return self.first_step(target)
        return None

    def first_step(self, target: Members) -> Members:
        """Return a joint configuration if the voters change, otherwise `target` itself."""
        members = self.configurations.members
        return target if target.voters == members.voters else enter_joint(members, target)

    def reply(self, outcome: Outcome) -> None:
        """Reply to the pending membership change request, if there is one."""
        if self.request is not None:
            self.followers.log.disk.effects.reply.append(Reply(self.request, outcome))
            self.request = None

    def is_ready_to_vote(self, now_ns: int, node: NodeId) -> bool:
        """Return True if `node` already votes, or is alive and caught up enough to vote (thesis 4.2.1)."""
        peer = self.followers.progress[node]
        alive = now_ns - peer.last_contact_ns < self.options.election_ns
        return self.configurations.members.votes(node) or (alive and self.is_caught_up(peer))

    def is_caught_up(self, peer: Progress) -> bool:
        """Return True if `peer` lags by at most `promote_lag` entries, or keeps pace with the writes."""
        return peer.is_near(self.followers.log.last - self.options.promote_lag)

    def caught_up(self) -> tuple[NodeId, ...]:
        """Return the other voters, and the learners that satisfy `is_caught_up`, whether alive or not."""
        votes = self.configurations.members.votes
        return tuple(
            peer.node for peer in self.followers.peers if votes(peer.node) or self.is_caught_up(peer)
        )
