"""Holds back the deletions of a cluster until they are known not to be moves.

A key that moves is deleted in one master's stream and written in another's, and the streams share no order.
So a missing key counts as deleted only after a later survey: the masters have agreed on who holds each slot,
and every copy has then caught up.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from comity.ops.follow.source import MAX_CHANGED_KEYS, Changes


@dataclass
class _Batch:
    """The keys that went missing between two surveys."""

    survey: int
    """The number of the survey that can confirm them."""
    as_of_ms: int
    """All earlier changes were reported before this batch."""
    keys: set[tuple[int, bytes]] = field(default_factory=set)


class HeldDeletions:
    """Delays the changes that can delete keys. It is true while it holds any."""

    def __init__(self) -> None:
        self.next_survey = 1
        self._confirmed = 0
        self._surveys: deque[tuple[int, int]] = deque()
        """The number and Unix time of each survey that the copies have yet to reach."""
        self._batches: deque[_Batch] = deque()
        self._keys: dict[tuple[int, bytes], _Batch] = {}
        self._databases = Changes()
        """The databases in which any key may be missing."""
        self._databases_batch: _Batch | None = None
        self._as_of_ms = 0

    def __bool__(self) -> bool:
        return self.awaited_survey is not None

    @property
    def awaited_survey(self) -> int | None:
        """The survey that the oldest held key awaits, or None if nothing is held. It is 0 while a database
        is held, whose keys may have gone missing at any time.
        """
        if self._databases_batch:
            return 0
        return self._batches[0].survey if self._batches else None

    def holds(self, database: int, key: bytes) -> bool:
        """Return whether a key that the copy lacks may only be moving. It will be reported later."""
        whole = self._databases
        return whole.everything or database in whole.databases or (database, key) in self._keys

    def limit_ms(self, as_of_ms: int) -> int:
        """Return the time up to which all changes are reported, if the copies have reached `as_of_ms`."""
        oldest = self._databases_batch, self._batches[0] if self._batches else None
        return min([as_of_ms, *(batch.as_of_ms for batch in oldest if batch)])

    def add_survey(self, at_ms: int) -> None:
        """Note that the masters have agreed on their slots, and were then probed at a Unix time."""
        if self:
            self._surveys.append((self.next_survey, at_ms))
        self.next_survey += 1

    def discard_surveys(self) -> None:
        """Note that slots have moved since the surveys so far."""
        self._surveys.clear()

    def filter(self, changes: Changes, as_of_ms: int, find: Callable[[int, bytes], object]) -> Changes:
        """Take the changes up to `as_of_ms`, and return those of them and of earlier ones that are due."""
        while self._surveys and self._surveys[0][1] <= as_of_ms:
            self._confirmed = self._surveys.popleft()[0]
        if changes.everything or changes.databases:
            self._hold_databases(changes)
        due = Changes()
        while self._batches and self._batches[0].survey <= self._confirmed:
            due.keys |= self._batches.popleft().keys
        for name in due.keys:
            del self._keys[name]
        for name in changes.keys - due.keys:
            if find(*name):
                due.keys.add(name)
                if batch := self._keys.pop(name, None):
                    batch.keys.remove(name)
            elif name not in self._keys:
                self._hold_key(name)
        if len(self._keys) > MAX_CHANGED_KEYS:
            self._hold_databases(Changes(databases={database for database, _ in self._keys}))
            self._keys.clear()
            self._batches.clear()
        if self._databases_batch and self._databases_batch.survey <= self._confirmed:
            due.everything, due.databases = self._databases.everything, self._databases.databases
            self._databases, self._databases_batch = Changes(), None
        due.keys = {name for name in due.keys if not self.holds(*name) or find(*name)}
        self._as_of_ms = as_of_ms
        return due

    def _hold_key(self, name: tuple[int, bytes]) -> None:
        if not self._batches or self._batches[-1].survey != self.next_survey:
            self._batches.append(_Batch(self.next_survey, self._as_of_ms))
        self._keys[name] = self._batches[-1]
        self._batches[-1].keys.add(name)

    def _hold_databases(self, changes: Changes) -> None:
        self._databases.everything |= changes.everything
        self._databases.databases |= changes.databases
        self._databases_batch = _Batch(self.next_survey, self.limit_ms(self._as_of_ms))
