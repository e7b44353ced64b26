"""Lends the cached keys of an external backend to an optimistic run, which then needs no fetch."""

from collections.abc import Sequence

from comity.node.groups.base import GroupHandle
from comity.node.groups.external.draft import Draft
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.external.row_cache import CachedSnapshot
from comity.node.txn.transaction import Transaction
from comity.protocols.engine.contract import place_of
from comity.store.errors import CommandError

MAX_CONFLICTS = 1
"""A transaction that has had more fetches its keys. The first conflict corrects the cache."""
MAX_GUESSES = 500


class CachedKeys:
    """What one attempt borrows from the cache of one group."""

    def __init__(self, group: ExternalGroup, max_guesses: int) -> None:
        self.group, self._cache, self._guesses_left = group, group.executor.cache, max_guesses
        self._draft: Draft | None = None
        self._is_closed = False

    @classmethod
    def open(cls, group: GroupHandle, txns: Sequence[Transaction]) -> CachedKeys | None:
        """Return None unless the group has a cache that is likely to be right, and safe for `txns`."""
        if not isinstance(group, ExternalGroup) or not group.executor.cache.is_enabled or group.core.trouble:
            return None
        conflicts, keys = max(txn.conflicts for txn in txns), {key for txn in txns for _, key in txn.keys}
        if conflicts > MAX_CONFLICTS or any(map(_may_call_function, txns)):
            return None
        if any(map(group.executor.cache.is_contended, map(place_of, keys))):
            return None
        return cls(group, 0 if conflicts else MAX_GUESSES)

    def has(self, key: bytes) -> bool:
        """Return whether a key need not be fetched."""
        place = place_of(key)
        return self._cache.get(place) is not None and not self._cache.is_contended(place)

    def begin_run(self) -> None:
        """Forget what the previous run has borrowed, because the cache may have changed since."""
        self._draft = None

    def close(self) -> None:
        """Lend nothing more, because a run has borrowed too much."""
        self._is_closed = True

    def lender_of(self, key: bytes) -> Draft | None:
        """Return the state from which to borrow a key. An unknown key is undeclared, and is taken to be new,
        as that of a job or its lock is.
        """
        abilities = self.group.core.abilities
        if self._is_closed or abilities is None or len(key) > abilities.key_bytes:
            return None
        if self._guesses_left and not self.has(key):
            self._guesses_left -= 1
            self._cache.guess_absent(place_of(key))
        if not self.has(key):
            return None
        if self._draft is None:
            self._draft = self.group.executor.new_draft(CachedSnapshot(self._cache), abilities, 0)
        try:
            self._draft.load(key)
        except CommandError:  # The fetch reports the damage.
            return None
        return self._draft


def _may_call_function(txn: Transaction) -> bool:
    """Return whether a transaction could keep a stale value, in a variable of a function library. CLIENT
    ONCE may wrap a function call.
    """
    commands = [txn.command] if txn.multi is None else [args for _, args in txn.multi[0]]
    return txn.once is not None or any(args[0].upper().startswith(b"FCALL") for args in commands)
