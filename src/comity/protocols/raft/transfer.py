"""Leadership transfer (thesis 3.10)."""

from comity.protocols.raft.messages import TimeoutNow
from comity.replica import (
    NEVER,
    REASON_BUSY,
    REASON_INVALID,
    Done,
    Members,
    NodeId,
    Outcome,
    Refused,
    Reply,
    RequestId,
    Unknown,
)
from comity.replica.logged import Progress, Replicator


class LeadershipTransfer:
    """A leadership transfer: the leader stops taking proposals, catches the target up, and sends
    TimeoutNow.
    """

    def __init__(self, followers: Replicator, timeout_ns: int) -> None:
        self.followers = followers
        self.timeout_ns = timeout_ns
        """How long the target may take to catch up, and then to ask for votes."""
        self.target: NodeId = 0
        """The target of the transfer, or 0 if none is in progress."""
        self.request: RequestId | None = None
        """The transfer request that awaits its reply, if any."""
        self.timeout_now_sent = False
        """Whether TimeoutNow was sent to the target."""
        self.timeout_now_term = 0
        """The last term in which TimeoutNow was sent. The read lease is void for the rest of that term,
        because the message may arrive at any time and its election ignores stickiness (thesis 6.4.1).
        """
        self.deadline_ns = NEVER
        """The time at which the transfer is aborted."""

    def best_target(self, now_ns: int, members: Members) -> Progress | None:
        """Return the most up-to-date other voter among those heard from within `timeout_ns`, or None."""
        alive = [
            peer
            for peer in self.followers.peers
            if peer.node in members.voters and now_ns - peer.last_contact_ns < self.timeout_ns
        ]
        return max(alive, key=lambda peer: peer.match, default=None)

    def begin(self, now_ns: int, request: RequestId, node: NodeId, members: Members) -> None:
        """Start a transfer to `node`, or to `best_target` if `node` is 0. Reply at once if the target is this
        replica or is not a voter.
        """
        own = self.followers.node
        if node == 0 and (best := self.best_target(now_ns, members)) is not None:
            node = best.node
        self.request = request
        if node == own:
            self.reply(Done(node))
        elif node not in members.voters:
            detail = (
                f"node {node} is not a voter" if node else "there is no other voter to transfer leadership to"
            )
            self.reply(Refused(REASON_INVALID, detail, own))
        else:
            self.followers.log.disk.history.remember("transfer", now_ns, node)
            self.target, self.timeout_now_sent = node, False
            self.deadline_ns = now_ns + self.timeout_ns
            self.followers.has_pending_sends = True

    def reply(self, outcome: Outcome) -> None:
        """Reply to the pending transfer request, if there is one."""
        if self.request is not None:
            self.followers.log.disk.effects.reply.append(Reply(self.request, outcome))
            self.request = None

    def advance(self, now_ns: int) -> None:
        """Send TimeoutNow once the target has the whole log."""
        peer = self.followers.progress.get(self.target)
        if peer is not None and not self.timeout_now_sent and peer.match == self.followers.log.last:
            self.timeout_now_sent, self.timeout_now_term = True, self.followers.term
            # TimeoutNow cannot be recalled. After a new entry, the target would depose us and still lose.
            self.deadline_ns = now_ns + self.timeout_ns
            self.send_timeout_now()

    def send_timeout_now(self) -> None:
        """Send or resend TimeoutNow, provided that `advance` has found the target caught up."""
        if self.timeout_now_sent:
            self.followers.log.disk.send(self.target, TimeoutNow(self.followers.term))

    def abort(self) -> None:
        """Abort the transfer and resume as leader."""
        if self.timeout_now_sent:
            self.reply(Unknown(f"node {self.target} was asked to start an election but has not done so"))
        else:
            detail = f"node {self.target} did not catch up"
            self.reply(Refused(REASON_BUSY, detail, self.followers.node))
        self.end()

    def end(self, leader: NodeId = 0) -> None:
        """Clear the transfer and answer its request, with success if `leader` is the target.

        `leader` is the new leader if it is known, otherwise the candidate that this replica voted for, or 0.
        """
        done = self.target and self.target == leader
        self.reply(Done(leader) if done else Unknown("leadership was lost during the request"))
        self.target, self.timeout_now_sent, self.deadline_ns = 0, False, NEVER
