"""While reads are frequent, a leader sends their heartbeat rounds only to its fastest quorum.

The reply of any further follower would change nothing, yet it costs a wake-up on two nodes. Safety does not
depend on who is asked, because a round is still confirmed only by the replies of a quorum. The periodic
heartbeats go to all followers, and each of them selects the fastest quorum anew.
"""

from comity.replica import NEVER, Members
from comity.replica.logged import MILLISECOND_NS, HeartbeatRounds, Progress

FREQUENT_ROUNDS, FREQUENT_WITHIN_NS = 16, 80 * MILLISECOND_NS
"""Reads count as frequent if this many rounds were started within this time. A group whose round trip is
close to `FALLBACK_NS` cannot reach that rate.
"""
FALLBACK_NS = 10 * MILLISECOND_NS
"""How long a read waits for the selected followers before the leader asks all followers."""


class ReadQuorum:
    """The followers that a leader asks to confirm its reads."""

    def __init__(self, rounds: HeartbeatRounds) -> None:
        self.rounds = rounds
        self.peers: list[Progress] = []
        """The selected followers. If there are none, all followers are asked."""
        self.deadline_ns = NEVER
        """The time at which all followers are asked, because the selected ones have not answered."""

    def select(self, now_ns: int, members: Members) -> None:
        """Select the voters whose replies have just confirmed a round, if reads are frequent."""
        rounds = self.rounds
        confirmed = rounds.confirmed_round
        if now_ns - rounds.sent_ns(confirmed - FREQUENT_ROUNDS) < FREQUENT_WITHIN_NS:
            peers = rounds.followers.peers
            self.peers = [peer for peer in peers if peer.round >= confirmed and members.votes(peer.node)]

    def clear(self) -> None:
        """Forget the selection and stop the timer."""
        self.peers, self.deadline_ns = [], NEVER
