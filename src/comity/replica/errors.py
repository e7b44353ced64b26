"""Exceptions raised by replication cores, the state machines that implement a protocol on one replica."""


class ReplicaError(Exception):
    """The base class of the errors that a core raises."""


class InvariantBroken(ReplicaError):
    """A violated protocol invariant. The replica must stop, or it could return wrong results.

    `history` holds the replica's most recent events, oldest first, for debugging.
    """

    def __init__(self, what: str, history: tuple[str, ...] = ()) -> None:
        self.what = what
        self.history = history
        tail = "".join(f"\n  {event}" for event in history)
        super().__init__(f"{what}{f'; last events of this replica:{tail}' if history else ''}")


class Contradiction(InvariantBroken):
    """A peer's message that conflicts with entries committed on this replica.

    Either side may be wrong. The message changed no state, so the node drops it and continues.
    """


class IllegalTransition(InvariantBroken):
    """A role change that the protocol does not allow."""


class UnusableRecord(ReplicaError):
    """A durable record that this version cannot read. The replica must not start."""
