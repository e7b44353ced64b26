"""Classic two-phase commit (Gray 1978, §5.8.3.3), used in simulations to show how it blocks.

The coordinator collects votes, logs the decision, and announces it. A participant that voted yes cannot abort
on its own. If it hears nothing, it asks the coordinator and the other participants. That does not help if the
coordinator is down, all voted yes, and none has received the decision.
"""

from collections.abc import Collection, Iterable

import msgspec


class Prepare(msgspec.Struct, frozen=True):
    """The coordinator's request for a vote, with the list of all participants."""

    participants: tuple[int, ...]


class Vote(msgspec.Struct, frozen=True):
    """A participant's vote, which is final."""

    yes: bool


class Outcome(msgspec.Struct, frozen=True):
    """The decision to commit or abort."""

    committed: bool


class Inquiry(msgspec.Struct, frozen=True):
    """A participant's request for the outcome."""


Message = Prepare | Vote | Outcome | Inquiry


class Coordinator:
    """The coordinator of one transaction. `recorded` is the decision recovered from disk, if any."""

    def __init__(self, participants: Iterable[int], recorded: bool | None = None) -> None:
        self.participants = tuple(participants)
        self.committed = recorded
        """The decision, or None until it is logged. It must not be announced earlier."""
        self.votes: dict[int, bool] = {}

    def ask(self) -> list[tuple[int, Message]]:
        """Return the Prepare messages of phase 1."""
        return [(participant, Prepare(self.participants)) for participant in self.participants]

    def on_vote(self, participant: int, yes: bool) -> bool | None:
        """Record a vote, and return the decision to log now, or None if there is none to log."""
        if self.committed is not None or participant not in self.participants:
            return None
        self.votes[participant] = yes
        if not yes:
            return False
        return True if len(self.votes) == len(self.participants) else None

    def decided(self, committed: bool) -> list[tuple[int, Message]]:
        """Record the logged decision, and return the Outcome messages of phase 2."""
        self.committed = committed
        return [(participant, Outcome(committed)) for participant in self.participants]

    def on_restart(self) -> list[tuple[int, Message]]:
        """Announce the recovered decision after a crash, presuming abort if none was logged."""
        return self.decided(bool(self.committed))

    def on_inquiry(self) -> list[Message]:
        """Answer an Inquiry with the outcome, or with nothing if it is undecided."""
        return [] if self.committed is None else [Outcome(self.committed)]


class Participant:
    """A participant in one transaction."""

    def __init__(self, node: int, able: bool = True) -> None:
        self.node = node
        self.can_commit = able
        self.others: tuple[int, ...] = ()
        self.voted: bool | None = None
        """The vote: True for yes, False for no, and None before voting."""
        self.committed: bool | None = None

    @property
    def locked(self) -> bool:
        """Whether the participant voted yes and does not know the outcome, so its keys stay locked."""
        return bool(self.voted) and self.committed is None

    def prepare(self, participants: Collection[int]) -> Vote:
        """Return this participant's vote. It is no if the participant cannot commit, or if an Inquiry or the
        outcome arrived before the Prepare.
        """
        if self.voted is None:
            self.voted = self.can_commit and self.committed is None
            self.others = tuple(other for other in participants if other != self.node)
        if not self.voted:
            self.committed = False
        return Vote(self.voted)

    def on_outcome(self, committed: bool) -> None:
        """Record the outcome received from the coordinator or another participant."""
        self.committed = committed

    def on_inquiry(self) -> list[Message]:
        """Answer an Inquiry: abort if we have not voted, and stay silent if we are in doubt too."""
        if self.voted is None:
            self.voted = self.committed = False
        return [] if self.committed is None else [Outcome(self.committed)]
