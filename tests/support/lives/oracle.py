"""The acknowledged results of an account, and the check that they still hold."""

from dataclasses import dataclass
from enum import Enum


@dataclass
class Write:
    amounts: set
    """What it may add to the balance. While a rule changes, either rule may apply."""
    kept: dict
    """Kind -> the contents of the record that it stores."""
    is_refused: bool = False


def contents(record):
    return record.name if isinstance(record, Enum) else (record.number, getattr(record, "note", ""))


def entries(history):
    return [tuple(map(int, entry.split(":"))) for entry in history.split()]


class Oracle:
    def __init__(self):
        self.writes = {}
        self.history = ""
        """The longest history that any caller has seen. All others must be prefixes of it."""

    def saw(self, history, earlier):
        """Check the result of a call that began when the history was `earlier`."""
        shorter, longer = sorted((history, self.history), key=len)
        assert history.startswith(earlier) and longer.startswith(shorter), (  # noqa: PT018
            f"acknowledged calls are lost or changed: {history!r} after {self.history!r}"
        )
        for number, amount in entries(longer[len(self.history) :]):
            assert amount in self.writes[number].amounts, f"a faulty copy decided call {number}"
        self.history = longer

    def audit(self, history, balance, records):
        """Check that a state is what its history leads to."""
        booked, kept = entries(history), {}
        assert len(dict(booked)) == len(booked), "a call was executed twice"
        for number, _ in booked:
            assert not self.writes[number].is_refused, f"call {number} was refused, but took effect"
            kept |= self.writes[number].kept
        assert balance == sum(amount for _, amount in booked), "a faulty copy decided the balance"
        found = {kind: contents(record) for kind, record in records.items()}
        assert found == kept, f"records have changed: {found}, not {kept}"
