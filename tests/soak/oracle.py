"""The soak test's oracle: the exact set of states in which a few keys can be.

One client owns a *record*, a few keys that no other client writes. The oracle keeps every history that
explains the replies so far. An acknowledged write is in all of them, and a rejected write in none. An
indeterminate write takes effect whole and at most once, at any later time or never, because it can wait in
the socket of a frozen node for longer than its client does.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

CLOCK_SLACK_MS = 100
"""How far from its expiry time a key may disappear. All processes share one clock."""


class Violation(AssertionError):
    """No history explains a reply."""


class Key(NamedTuple):
    """A key. An `expiring` key is read with its expiry time, and an `evictable` one may vanish."""

    database: int
    name: str
    kind: Literal["string", "list", "hash", "expiring", "evictable"] = "string"


class Expiring(NamedTuple):
    """The value of an `expiring` key."""

    text: str
    expires_ms: int


Command = tuple[Any, ...]
"""A command whose keys are `Key` objects. The first argument is always a key."""
State = frozenset[tuple[Key, Any]]
"""The existing keys with their values: a string, a tuple (list), a frozenset (hash) or `Expiring`."""


@dataclass(frozen=True, eq=False)
class Write:
    """Commands that take effect atomically. Two writes with equal commands are still two writes."""

    commands: Sequence[Command]

    def apply(self, state: State) -> tuple[State, list[Any]]:
        """Return the next state and the replies, as Redis would."""
        values = dict(state)
        replies = [_execute(values, command) for command in self.commands]
        return frozenset((key, value) for key, value in values.items() if value != ()), replies


def _execute(values: dict[Key, Any], command: Command) -> Any:
    match command:
        case ("SET", key, text):
            values[key] = text
            return "OK"
        case ("SET", key, text, "PXAT", expires_ms):
            values[key] = Expiring(text, expires_ms)
            return "OK"
        case ("APPEND", key, text):
            values[key] = values.get(key, "") + text
            return len(values[key])
        case ("INCRBY", key, amount):
            values[key] = str(int(values.get(key, 0)) + amount)
            return int(values[key])
        case ("HSET", key, name, text):
            fields = dict(values.get(key, ()))
            values[key] = frozenset((fields | {name: text}).items())
            return int(name not in fields)
        case ("RPUSH", key, text):
            values[key] = (*values.get(key, ()), text)
            return len(values[key])
        case ("LPOP", key):
            items = values.get(key, ())
            values[key] = items[1:]
            return items[0] if items else None
        case ("BLMOVE", source, target, "LEFT", "RIGHT", _):
            if (item := _execute(values, ("LPOP", source))) is not None:
                _execute(values, ("RPUSH", target, item))
            return item
        case ("DEL", key):
            return int(values.pop(key, None) is not None)
    raise ValueError(f"the oracle has no model of {command}")


class History(NamedTuple):
    """One possible history: its final state, and the indeterminate writes that it has not applied."""

    state: State
    pending: frozenset[Write]


class Oracle:
    """The possible histories of one record. A method raises `Violation` if it leaves none."""

    def __init__(self) -> None:
        self._histories = {History(frozenset(), frozenset())}

    @property
    def pending(self) -> int:
        """The largest number of indeterminate writes that may still take effect."""
        return max(len(history.pending) for history in self._histories)

    def indeterminate(self, write: Write) -> None:
        """Record a write with an unknown outcome. A rejected write needs no call."""
        self._histories = {History(state, pending | {write}) for state, pending in self._histories}

    def acknowledged(self, write: Write, replies: Sequence[Any] | None) -> None:
        """Record a successful write. With `replies`, keep only the histories that produce them."""
        outcomes = [(*write.apply(state), pending) for state, pending in self._with_late_writes()]
        histories = {
            History(state, pending)
            for state, expected, pending in outcomes
            if replies is None or expected == list(replies)
        }
        if not histories:
            possible = [expected for _, expected, _ in outcomes]
            raise Violation(f"{write.commands} returned {replies}, but only {possible} are possible")
        self._histories = histories

    def read(self, found: Mapping[Key, Any], began_ms: float, ended_ms: float) -> list[Key]:
        """Record an atomic read of the whole record between two Unix times. `found` has the existing keys.

        Return the keys that this read shows to have expired or been evicted.
        """
        candidates = self._with_late_writes()
        matching = [each for each in candidates if _explains(dict(each.state), found, began_ms, ended_ms)]
        if not matching:
            possible = [dict(state) for state in {each.state for each in candidates}]
            raise Violation(f"read {dict(found)}, but only {possible} are possible")
        self._histories = {History(frozenset(found.items()), each.pending) for each in matching}
        return sorted(set.intersection(*({key for key, _ in each.state} - found.keys() for each in matching)))

    def _with_late_writes(self) -> set[History]:
        """Return the histories, each also extended by its pending writes in any number and order."""
        found, unvisited = set(self._histories), list(self._histories)
        while unvisited:
            state, pending = unvisited.pop()
            later = {History(write.apply(state)[0], pending - {write}) for write in pending} - found
            found |= later
            unvisited += later
        return found


def _explains(state: Mapping[Key, Any], found: Mapping[Key, Any], began_ms: float, ended_ms: float) -> bool:
    for key, value in state.items():
        expires_ms = value.expires_ms if key.kind == "expiring" else float("inf")
        if key in found:
            if found[key] != value or expires_ms < began_ms - CLOCK_SLACK_MS:
                return False
        elif key.kind != "evictable" and expires_ms > ended_ms + CLOCK_SLACK_MS:
            return False
    return found.keys() <= state.keys()
