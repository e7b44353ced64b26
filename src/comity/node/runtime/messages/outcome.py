"""The messages of `comity.node.txn.commit.missed_outcomes`."""

import msgspec


class OutcomeQuery(msgspec.Struct, frozen=True, array_like=True):
    """Asks how one of the sender's transactions has ended in some of its groups."""

    name: tuple[int, int, int]
    groups: list[int]


class OutcomeReport(msgspec.Struct, frozen=True, array_like=True):
    """What one group knew about a transaction when it garbage-collected the outcome."""

    name: tuple[int, int, int]
    group: int
    committed: bool
    replies: bytes
    """The group's yes vote, or b"" if the sender does not have it."""
