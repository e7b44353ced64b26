"""Search pruning for strings that are written, appended to and read.

A read of "abc" shows that "a" was written and then "b" and "c" were appended, with nothing in between. While
that read is not yet linearized:

- Once no remaining operation can start its string afresh, every step must keep the state a prefix of it.
- An append that appears in the read fails anywhere else, unless another operation appends the same string.

Also, while no remaining read can observe the state before it is overwritten (`is_unobservable`), an operation
whose string is never read is placed immediately, since that cannot affect any result.

This removes almost all branching on a contended key with mostly distinct strings. It applies only to reads,
writes and appends where no string is a prefix of another, so that each read decomposes uniquely.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from itertools import islice, pairwise, takewhile
from typing import Any

from comity.checkers.datatypes import Action
from comity.checkers.linearizability.lookahead import Lookahead
from comity.checkers.linearizability.problem import Problem


def append_pruner_of(problem: Problem, lookahead: Lookahead) -> AppendPruner | None:
    """Build the append pruner, or return None unless the history has appends, has only reads, writes and
    appends of non-empty strings, and no such string is a prefix of another.
    """
    written: set[str | None] = set()
    appended = Counter[str]()
    for action in (*problem.actions, *problem.optional_actions):
        if action.appends is not None:
            appended[action.appends] += 1
        elif action.view is None:
            return None
        elif action.view.writes:
            written.add(action.view.value)
    different = {text for text in (*written, *appended) if text is not None}
    if not appended or not all(isinstance(text, str) and text for text in different):
        return None
    if any(following.startswith(text) for text, following in pairwise(sorted(different))):
        return None
    return AppendPruner(problem.actions, lookahead, written, appended)


class AppendPruner:
    """Prunes the linearizability search on one key, using the append orders that its reads reveal.

    It marks each operation that writes or appends a string which is never read. `placeholder` is the
    canonical unobservable state: no read returns it or an extension of it.
    """

    def __init__(
        self, actions: list[Action], lookahead: Lookahead, written: set[str | None], appended: Counter[str]
    ) -> None:
        self._lookahead = lookahead
        self._lengths = sorted({len(text) for text in (*written, *appended) if text is not None})
        """The distinct lengths of the written and appended strings, ascending."""
        self._written_strings = {*written, *appended}
        found = {
            action.view.value for action in actions if action.view is not None and not action.view.writes
        }
        self._read_strings = sorted(text for text in found if isinstance(text, str) and text)
        self.placeholder = (self._read_strings[-1] if self._read_strings else "") + "."
        self._start_states_by_read: dict[str, list[str | None]] = {}
        """For each string read, the written values (None for nil) from which appends can build it."""
        self._reads_starting_with_append: list[str] = []
        seen: set[str] = set()
        places = Counter[str]()
        for text, following in pairwise([*self._read_strings, ""]):
            parts = self._parts(text)
            self._start_states_by_read[text] = [parts[0]] if parts[0] in written else []
            if parts[0] in appended:
                self._start_states_by_read[text].append(None)
                self._reads_starting_with_append.append(text)
            if not following.startswith(text):
                seen.update(parts)
                places.update(parts[1:] if parts[0] in written else parts)
        self.is_never_read: list[bool] = []
        """For each required operation, True if it writes or appends a string that no read contains."""
        self._is_append_observed: list[bool] = []
        """For each required operation, True if it appends a string of which every append was read."""
        for action in actions:
            tail, view = action.appends, action.view
            self._is_append_observed.append(tail is not None and places[tail] >= appended[tail])
            left = view.value if view is not None and view.writes else tail
            self.is_never_read.append(left is not None and left not in seen)

    def _parts(self, text: str) -> list[str]:
        """Split `text` into written and appended strings. An unexplainable remainder becomes the
        last part.
        """
        parts: list[str] = []
        place = 0
        while place < len(text):
            pieces = (text[place : place + length] for length in self._lengths)
            part = next((piece for piece in pieces if piece in self._written_strings), text[place:])
            parts.append(part)
            place += len(part)
        return parts

    def _reads_extending(self, state: str | None) -> Iterable[str]:
        """Return the strings that were read and that `state` could grow into."""
        if not state:
            return self._reads_starting_with_append
        first = bisect_left(self._read_strings, state)
        return takewhile(lambda text: text.startswith(state), islice(self._read_strings, first, None))

    def is_unobservable(self, state: Any) -> bool:
        """Return True if no remaining read returns `state` or an extension of it."""
        needed = self._lookahead.is_needed
        return not needed(state) and not any(map(needed, self._reads_extending(state)))

    def required_extension(self, state: Any) -> str | None:
        """Return a string that a remaining read needs and that can only be reached by extending `state`, if
        any.
        """
        needed, made = self._lookahead.is_needed, self._lookahead.is_written_later
        for text in self._reads_extending(state):
            if needed(text) and not any(map(made, self._start_states_by_read[text])):
                return text
        return None

    def is_dead_end(self, place: int, aim: str | None, state: Any) -> bool:
        """Return True if the search must fail after the operation at `place` produces `state`. `aim`, if not
        None, is a string that a remaining read needs and that only extending the preceding state can produce.
        """
        if aim is not None and not aim.startswith(state or ""):
            return True
        return self._is_append_observed[place] and self.is_unobservable(state)
