"""Lookahead pruning: tracks which states the remaining operations need and which they can produce.

If a remaining operation is legal in only one state, and no remaining operation can produce that state again,
the search must linearize the operation before leaving the state. With distinct written values this prunes
almost everything; with few values it costs little and prunes little.

The same applies to monotonic states, such as a string that is only appended to or a number that is only
increased: once no resetting operation remains, the state must not grow past a value that is still needed.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from comity.checkers.datatypes import ANYTHING, Use

MAX_PREFIX_SCAN = 32


class Lookahead:
    """Counts of the operations not yet linearized, by the state they need and the states they produce."""

    def __init__(self, required: Sequence[Use], optional: Sequence[Use]) -> None:
        self._needed_states = [use.needs for use in required]
        self._optional_from = len(required)
        """The offset of the optional operations in the per-operation lists."""
        self.overwrites = [use.kind in {"value", "nothing"} for use in required]
        """For each required operation, True if it sets a fixed state or leaves the state unchanged."""
        self._need_counts: dict[Any, int] = {}
        self._producers_by_value: dict[Any, int] = {}
        self._producers_by_suffix: dict[str, int] = {}
        self._producers_by_predicate: dict[Callable[[Any], bool], int] = {}
        for needed in self._needed_states:
            if needed is not ANYTHING:
                self._need_counts[needed] = self._need_counts.get(needed, 0) + 1
        uses = (*required, *optional)
        growths = {use.grows for use in uses if use.grows}
        self._growth = growths.pop() if len(growths) == 1 else ""
        """The `Use.grows` that all growing operations share; empty if there are none or they differ."""
        self._resets = [use.kind != "nothing" and (not use.grows or not self._growth) for use in uses]
        """For each operation, True if it may change the state other than by growing it."""
        self._resets_left = sum(self._resets)
        texts = [(len(use.needs), place) for place, use in enumerate(required) if isinstance(use.needs, str)]
        self._longest_need_position = max(texts)[1] if texts else -1
        """The position of the required operation that needs the longest string, or -1."""
        self._longest_placed = False
        """True while the operation at `_longest_need_position` is linearized."""
        self._producer_counters: list[tuple[dict[Any, int], Any]] = []
        """For each operation, the table and key under which it counts as a producer."""
        for use in uses:
            counts, key = self._producer_counter(use)
            counts[key] = counts.get(key, 0) + 1
            self._producer_counters.append((counts, key))
        self._needed_strings = sorted(needed for needed in self._need_counts if isinstance(needed, str))
        self._suffix_lengths = sorted({len(ending) for ending in self._producers_by_suffix})

    def _producer_counter(self, use: Use) -> tuple[dict[Any, int], Any]:
        if use.kind == "value":
            return self._producers_by_value, use.makes
        if use.kind == "ending":
            return self._producers_by_suffix, use.makes
        if use.kind == "test":
            return self._producers_by_predicate, use.makes
        return {}, None

    def place_required(self, place: int) -> None:
        """Record that the required operation at `place` has been linearized."""
        needed = self._needed_states[place]
        if needed is not ANYTHING:
            self._need_counts[needed] -= 1
        counts, key = self._producer_counters[place]
        counts[key] -= 1
        self._resets_left -= self._resets[place]
        if place == self._longest_need_position:
            self._longest_placed = True

    def unplace_required(self, place: int) -> None:
        """Undo `place_required`."""
        needed = self._needed_states[place]
        if needed is not ANYTHING:
            self._need_counts[needed] += 1
        counts, key = self._producer_counters[place]
        counts[key] += 1
        self._resets_left += self._resets[place]
        if place == self._longest_need_position:
            self._longest_placed = False

    def place_optional(self, place: int) -> None:
        """Record that the optional operation at `place` has been linearized."""
        counts, key = self._producer_counters[self._optional_from + place]
        counts[key] -= 1
        self._resets_left -= self._resets[self._optional_from + place]

    def unplace_optional(self, place: int) -> None:
        """Undo `place_optional`."""
        counts, key = self._producer_counters[self._optional_from + place]
        counts[key] += 1
        self._resets_left += self._resets[self._optional_from + place]

    def is_needed(self, state: Any) -> bool:
        """Return True if a remaining operation is legal only in `state`."""
        return self._need_counts.get(state, 0) > 0

    def is_written_later(self, state: Any) -> bool:
        """Return True if a remaining operation writes exactly `state`."""
        return self._producers_by_value.get(state, 0) > 0

    def pinned_by(self, state: Any) -> int:
        """Return how many remaining operations are legal only in `state` and so must be linearized before it
        changes. Return 0 if `state` can be produced again.
        """
        wanted = self._need_counts.get(state, 0)
        return 0 if wanted and self._resets_left and self.is_producible(state) else wanted

    def has_overshot(self, state: Any, window: Iterable[int]) -> bool:
        """Return True if the state can only grow from here and has already grown past a value that an
        operation needs.

        Only the operations at the positions in `window`, and the one that needs the longest string, are
        checked.
        """
        if self._resets_left or state is None:
            return False
        if (
            not self._longest_placed
            and self._longest_need_position >= 0
            and self._outgrown(state, self._longest_need_position)
        ):
            return True
        return any(self._outgrown(state, place) for place in window)

    def _outgrown(self, state: Any, place: int) -> bool:
        """Return True if growing `state` cannot give the state that the operation at `place` needs."""
        needed = self._needed_states[place]
        if needed is ANYTHING or needed == state:
            return False
        if not isinstance(needed, str) or not isinstance(state, str):
            return True
        if self._growth == "text":
            return not needed.startswith(state)
        return not (needed.lstrip("-").isdigit() and state.lstrip("-").isdigit() and int(state) < int(needed))

    def is_promising(self, state: Any) -> bool:
        """Return True if a remaining operation needs `state` or a string that starts with it.

        The result only affects the order in which the search tries operations, so at most `MAX_PREFIX_SCAN`
        strings are examined.
        """
        if self._need_counts.get(state, 0):
            return True
        if not isinstance(state, str):
            return False
        first = bisect_left(self._needed_strings, state)
        for text in self._needed_strings[first : first + MAX_PREFIX_SCAN]:
            if not text.startswith(state):
                break
            if self._need_counts[text]:
                return True
        return False

    def needs(self, place: int, state: Any) -> bool:
        """Return True if the required operation at `place` is legal only in `state`."""
        needed = self._needed_states[place]
        return needed is not ANYTHING and bool(needed == state)

    def is_producible(self, state: Any) -> bool:
        """Return True if some remaining operation could produce `state`."""
        if self._producers_by_value.get(state, 0):
            return True
        if isinstance(state, str):
            for length in self._suffix_lengths:
                if length > len(state):
                    break
                if self._producers_by_suffix.get(state[len(state) - length :], 0):
                    return True
        return any(left and test(state) for test, left in self._producers_by_predicate.items())

    def impossible_operations(self, initial: Any) -> Iterable[int]:
        """Return the positions of required operations that need a state which nothing produces."""
        hopeless = {
            needed for needed in self._need_counts if needed != initial and not self.is_producible(needed)
        }
        if not hopeless:
            return ()
        return (place for place, needed in enumerate(self._needed_states) if needed in hopeless)
