"""The states through which the model has gone, and the search for an instant that explains what was read."""

import time
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

CLOCK_SLACK_S = 0.002
"""The tools report whole milliseconds."""


class Finding(Exception):
    """A broken promise, after which the run can continue."""


class Entry(NamedTuple):
    view: Any
    """What reading the key returns."""
    stored: Any = None
    """Its form in the simulator's model."""


State = dict[bytes, Entry]


def views(state: State) -> dict:
    return {key: entry.view for key, entry in state.items()}


def differing(one: dict, other: dict) -> set:
    return {key for key in one.keys() | other.keys() if one.get(key) != other.get(key)}


def describe(found: dict, expected: dict, keys) -> str:
    lines = [f"  {key}: {found.get(key)!s:.400}, expected {expected.get(key)!s:.400}" for key in sorted(keys)]
    return "\n".join([f"{len(keys)} differ: {sorted(keys)!s:.300}", *lines[:3]])


def require_equal(what: str, found: dict, expected: dict) -> None:
    if keys := differing(found, expected):
        raise Finding(f"{what}: {describe(found, expected, keys)}")


@dataclass(eq=False)
class Version:
    """A state, and the times between which it may have been the current one."""

    state: State
    loose: set = field(default_factory=set)
    """The keys that may have any value, because a command that is not atomic was changing them."""
    since_s: float = field(default_factory=time.time)
    until_s: float = inf


class History:
    def __init__(self, name: str, state: State) -> None:
        self.name, self.state, self.versions = name, state, [Version(state, since_s=0)]

    def propose(self, state: State, loose=()) -> Version:
        """Allow a state from now on. Call this before the command is sent."""
        self.versions.append(version := Version(state, set(loose)))
        return version

    def confirm(self, version: Version) -> None:
        """Rule out all other states from now on."""
        self.state, now_s = version.state, time.time()
        for each in self.versions:
            if each.until_s == inf and each is not version:
                each.until_s = now_s

    def during(self, since_s: float, until_s: float) -> list[Version]:
        since_s, until_s = since_s - CLOCK_SLACK_S, until_s + CLOCK_SLACK_S
        return [each for each in list(self.versions) if each.since_s <= until_s and each.until_s >= since_s]

    def matching(self, found: dict, since_s: float, until_s: float, ignored=frozenset()) -> list[Version]:
        """Return the versions of a period that equal `found`. Raise `Finding` if there is none."""
        wrong = {
            each: differing(found, views(each.state)) - each.loose - ignored
            for each in self.during(since_s, until_s)
        }
        nearest = min(wrong, key=lambda each: len(wrong[each]))
        if wrong[nearest]:
            text = describe(found, views(nearest.state), wrong[nearest])
            raise Finding(f"{self.name} has no state from {since_s:.3f} to {until_s:.3f}; {text}")
        return [each for each, keys in wrong.items() if not keys]

    def require_each_key(self, found: dict, since_s: float, until_s: float) -> None:
        """Raise `Finding` unless each key is as it was at some time of its own within a period."""
        versions = self.during(since_s, until_s)
        if keys := set.intersection(*(differing(found, views(each.state)) - each.loose for each in versions)):
            text = describe(found, views(versions[-1].state), keys)
            raise Finding(f"{self.name} never had these values from {since_s:.3f} to {until_s:.3f}; {text}")


def require_one_instant(matches: dict[str, list[Version]]) -> None:
    """Raise `Finding` unless a version of each history was current at the same time."""
    for at_s in (each.since_s for versions in matches.values() for each in versions):
        if all(any(each.since_s <= at_s <= each.until_s for each in some) for some in matches.values()):
            return
    times = {name: [(each.since_s, each.until_s) for each in some] for name, some in matches.items()}
    raise Finding(f"the parts are from different instants: {times}")
