"""The Paxos acceptor (Lamport, "Paxos Made Simple", 2001, section 2.2).

An accept may also carry the prepare of the proposer's next ballot (Rystsov, "CASPaxos", 2018, 2.2.1). The
rules are pure functions: the caller must make the returned state durable before it replies.
"""

import msgspec

from comity.protocols.paxos.ballots import NONE, Ballot


class Acceptance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An acceptor's state for one register.

    `promise` is the lowest ballot that it still accepts. `accepted` and `value` are the last accepted
    proposal, or `NONE` and None. The value is opaque.
    """

    promise: Ballot = NONE
    accepted: Ballot = NONE
    value: bytes | None = None


class Acceptor:
    """The acceptor's rules. `prepare` and `accept` return the new state, or None to reject."""

    def may_promise(self, held: Acceptance, ballot: Ballot) -> bool:
        """Return True if no ballot above `ballot` has been promised."""
        return ballot >= held.promise

    def may_accept(self, held: Acceptance, ballot: Ballot) -> bool:
        """Return True if accepting `ballot` breaks no promise (P1a)."""
        return ballot >= held.promise

    def prepare(self, held: Acceptance, ballot: Ballot) -> Acceptance | None:
        """Promise to accept nothing below `ballot` (phase 1b)."""
        if not self.may_promise(held, ballot):
            return None
        return Acceptance(ballot, held.accepted, held.value)

    def accept(
        self, held: Acceptance, ballot: Ballot, value: bytes | None, following: Ballot = NONE
    ) -> Acceptance | None:
        """Accept `value`, and promise the proposer's `following` ballot if there is one (phase 2b).

        A retransmission of the accepted proposal succeeds regardless of later promises.
        """
        if held.accepted == ballot:
            return held
        if not self.may_accept(held, ballot):
            return None
        return Acceptance(self.promise_after(ballot, following), ballot, value)

    def promise_after(self, ballot: Ballot, following: Ballot) -> Ballot:
        """Return the ballot that is promised after accepting `ballot` with a piggybacked prepare of the
        ballot `following`.
        """
        return max(ballot, following)
