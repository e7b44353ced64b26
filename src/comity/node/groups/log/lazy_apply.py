"""Lets a follower apply many small entries at once, while nothing on its node waits for them.

Applying ten entries in a row takes much less time than applying each after its own wake-up, and it keeps the
work from delaying the follower's acknowledgements. Clients cannot see the delay: the node applies the
postponed entries before it reads any command (`KeyRouter.apply_postponed`).
"""

from __future__ import annotations

from comity.replica import NEVER, Committed
from comity.replica.logged import COMMAND
from comity.store.payloads.batches import has_control_command
from comity.units import MILLISECOND_NS

APPLY_INTERVAL_NS = 25 * MILLISECOND_NS
"""Entries are postponed only for this long after the last time that `LazyApply.postpone` returned False."""
MAX_DELAY_NS = 50 * MILLISECOND_NS
"""The time, counted like `APPLY_INTERVAL_NS`, at which a timer applies the postponed entries if nothing else
has. It exceeds that interval, so that steady writes need no timer.
"""
MAX_POSTPONED_BYTES = 16 << 10
"""Unapplied entries are postponed only up to this total size."""


class LazyApply:
    """Decides whether the committed entries of a follower that no client waits for may stay unapplied."""

    __slots__ = ("_applied_ns", "_checked_index", "deadline_ns")

    def __init__(self) -> None:
        self.deadline_ns = NEVER
        """The time at which the postponed entries must be applied, or `NEVER` if there are none."""
        self._applied_ns = -APPLY_INTERVAL_NS
        """The time at which `postpone` last returned False."""
        self._checked_index = 0
        """The index of the newest entry that `postpone` has seen."""

    def postpone(self, now_ns: int, newest: Committed, size_bytes: int) -> bool:
        """Return whether to postpone the unapplied entries, which end with `newest` and have this size. If
        not, the caller must apply them.
        """
        new_entries = newest.index - self._checked_index
        self._checked_index = newest.index
        if (
            now_ns - self._applied_ns < APPLY_INTERVAL_NS
            and size_bytes <= MAX_POSTPONED_BYTES
            and new_entries <= 1  # Entries that were committed together are a batch already.
            and newest.kind == COMMAND
            and not has_control_command(newest.payload)  # Other components wait for these.
        ):
            self.deadline_ns = self._applied_ns + MAX_DELAY_NS
            return True
        self._applied_ns = now_ns
        return False
