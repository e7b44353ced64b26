"""The requests that a transaction coordinator sends to participants, and its decisions."""

import enum

import msgspec

Name = tuple[int, int, int]
"""A transaction ID: (coordinating node, its incarnation, sequence number from 1)."""


class Step(enum.IntEnum):
    """The type of a request to a participant."""

    PREPARE = 1
    """Evaluate the commands, lock the keys, and vote."""
    ASK = 2
    """Report the vote. A participant that has not voted must vote no, permanently."""
    DECIDE = 3
    """Commit or abort, and unlock the keys."""
    FORGET = 4
    """Discard the outcome, which all participants now know."""


class Request(msgspec.Struct, frozen=True):
    """An idempotent request to a participant. It is retried while the transaction needs its answer. A FORGET
    that only announces a new `floor` is sent once.

    All transactions of the same coordinator incarnation up to number `floor` have finished everywhere.
    `committed` is the outcome, once it is decided.
    """

    name: Name
    participant: int
    step: Step
    committed: bool = False
    floor: int = 0


class Decided(msgspec.Struct, frozen=True):
    """The final outcome of a transaction."""

    name: Name
    committed: bool
