"""Handing leadership over (thesis 3.10)."""

from __future__ import annotations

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
    """A leader takes no more proposals, brings its successor up to date, then tells it to campaign."""

    def __init__(self, followers: Replicator, patience_ns: int) -> None:
        self.followers = followers
        self.patience_ns = patience_ns
        self.successor: NodeId = 0
        """To whom leadership is being handed, 0 for nobody."""
        self.request: RequestId | None = None
        self.told = False
        """Whether the successor was told to campaign."""
        self.told_term = 0
        """The last term in which one was. From then on its lease is void: votes will be given in spite of
        this leader being alive (thesis 6.4.1), now or ever later in this term, for the message may be
        slow."""
        self.due_ns = NEVER
        """When to lead on."""

    def best(self, now_ns: int, members: Members) -> Progress | None:
        """The most caught-up voter that was heard of lately."""
        alive = [
            peer
            for peer in self.followers.peers
            if peer.node in members.voters and now_ns - peer.heard_ns < self.patience_ns
        ]
        return max(alive, key=lambda peer: peer.match, default=None)

    def begin(self, now_ns: int, request: RequestId, node: NodeId, members: Members) -> None:
        """Hand over to `node`, 0 for the most caught-up voter."""
        own = self.followers.node
        if node == 0 and (best := self.best(now_ns, members)) is not None:
            node = best.node
        self.request = request
        if node == own:
            self.answer(Done(node))
        elif node not in members.voters:
            detail = (
                f"node {node} is not a voter" if node else "there is no other voter to transfer leadership to"
            )
            self.answer(Refused(REASON_INVALID, detail, own))
        else:
            self.followers.log.disk.history.remember("transfer", now_ns, node)
            self.successor, self.told = node, False
            self.due_ns = now_ns + self.patience_ns
            self.followers.pending = True

    def answer(self, outcome: Outcome) -> None:
        """Say how it went, if that was not said yet."""
        if self.request is not None:
            self.followers.log.disk.effects.reply.append(Reply(self.request, outcome))
            self.request = None

    def pursue(self) -> None:
        """Tell the successor once it holds the whole log."""
        peer = self.followers.progress.get(self.successor)
        if peer is not None and not self.told and peer.match == self.followers.log.last:
            self.told, self.told_term = True, self.followers.term
            self.tell()

    def tell(self) -> None:
        """Tell it (again): the word may be lost like any other."""
        if self.told:
            self.followers.log.disk.send(self.successor, TimeoutNow(self.followers.term))

    def give_up(self) -> None:
        """It took an election timeout: lead on."""
        if self.told:
            self.answer(Unknown(f"node {self.successor} was asked to start an election but has not done so"))
        else:
            detail = f"node {self.successor} did not catch up"
            self.answer(Refused(REASON_BUSY, detail, self.followers.node))
        self.end()

    def end(self, leader: NodeId = 0) -> None:
        """The replica leads no more, or leads on: no transfer is on its way. leader: who deposed it, 0
        for nobody."""
        done = self.successor and self.successor == leader
        self.answer(Done(leader) if done else Unknown("leadership was lost during the request"))
        self.successor, self.told, self.due_ns = 0, False, NEVER
