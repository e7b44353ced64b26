"""Lets a Redis Cluster client send one change of a function library to every primary.

In Redis each primary has its own libraries, so each accepts the change once. Here the first node makes the
change for all. Every other node then accepts it once on its cluster port, and rejects a repetition.
"""

from collections.abc import Iterable, Iterator, Mapping

MAX_NAMES = 1000
"""The most libraries whose changes are remembered. The oldest change is forgotten first."""


class LibraryChanges:
    """The libraries that have been loaded or deleted since this node last acknowledged a change of them."""

    def __init__(self) -> None:
        self._names: dict[str, None] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def record(self, before: Mapping[str, bytes], after: Mapping[str, bytes]) -> None:
        """Note the differences between the libraries of two catalogues."""
        for name in {**before, **after}:
            if before.get(name) != after.get(name):
                self._names.pop(name, None)
                self._names[name] = None
        while len(self._names) > MAX_NAMES:
            del self._names[next(iter(self._names))]

    def acknowledge(self, names: Iterable[str]) -> None:
        """Note that this node has told a client that these libraries have changed."""
        for name in names:
            self._names.pop(name, None)
