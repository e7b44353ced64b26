"""What a follower needs from its source: a local copy of the data, and the keys that changed in it."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import merge
from typing import NamedTuple, Protocol

from xxhash import xxh3_64_intdigest

from comity.ops.importer.aof.loaded_runs import Portion
from comity.store.engines.layout import Cell
from comity.store.state.context import CommandContext

MAX_CHANGED_KEYS = 200_000
"""If more keys than this wait to be sent, their databases are reconciled instead."""


class WritesNotBlockedError(Exception):
    """The source did not let its writes be blocked, and is as it was. The message says why."""


class PartlyBlockedError(WritesNotBlockedError):
    """A block failed, and could not be lifted from every node again."""


class SourceLostKeysError(OSError):
    """A server of the source was restarted or replaced, and has less than half of its keys."""

    def __init__(
        self,
        cause: str = "a server of the source has restarted or been replaced, and has lost most of its keys",
    ) -> None:
        super().__init__(
            f"{cause}; the destination still has the old keys, and continuing this import would delete them"
        )


class Stored(NamedTuple):
    """A key's value in the local copy. It is valid until the source advances."""

    context: CommandContext
    cell: Cell
    rejection: str = ""
    """Why the key cannot be imported, if it cannot."""


def place_of(key: bytes) -> int:
    """Return the hash by which every store orders its keys."""
    return xxh3_64_intdigest(key)


def in_order(walks: Iterable[Iterator[tuple[bytes, Stored]]]) -> Iterator[tuple[bytes, Stored]]:
    """Merge the keys of several stores by `place_of`."""
    return iter(merge(*walks, key=lambda each: place_of(each[0])))


class Position(NamedTuple):
    """How current the local copy is."""

    as_of_ms: int = 0
    """The copy has every write that was acknowledged before this Unix time. 0 until it is loaded."""
    loaded_bytes: int = 0
    """The progress of a load that is under way."""
    final_scan_s: float = 0.0
    """The estimated duration of the scan that a cutover needs, if it needs one."""
    problem: str = ""
    """Why the copy does not advance at present, such as a lost connection."""
    is_loading: bool = False
    """Whether the copy is incomplete because it is being loaded again. Nothing is read from it meanwhile."""


@dataclass
class Changes:
    """What has changed in the local copy."""

    keys: set[tuple[int, bytes]] = field(default_factory=set)
    """The database and name of each key that was written or deleted."""
    databases: set[int] = field(default_factory=set)
    """The databases in which any key may have changed, as after a flush."""
    everything: bool = False
    """Whether any key of any database may have changed, as after a load."""
    losses: list[tuple[int, bytes, str]] = field(default_factory=list)
    """The database (or `NO_DATABASE`), name and reason of what cannot be imported, besides keys' values."""

    def add(self, database: int, key: bytes) -> None:
        """Note that a key has changed."""
        if self.everything or database in self.databases:
            return
        self.keys.add((database, key))
        if len(self.keys) > MAX_CHANGED_KEYS:
            self.databases |= {number for number, _ in self.keys}
            self.keys.clear()


class Source(Protocol):
    """Keeps a local copy of a running server or cluster. Only one thread calls it."""

    def advance(self, wait_s: float) -> Changes:
        """Apply a bounded amount of what has arrived, waiting up to `wait_s` if nothing has.

        It reconnects by itself, and raises only if it cannot recover. It reports no changes while the copy
        is incomplete, so that a key that is yet to be loaded is never taken for a deleted one.
        """

    def position(self) -> Position:
        """Return how current the copy is."""

    def databases(self) -> Collection[int]:
        """Return the numbers of the databases that may have keys."""

    def keys(self, database: int, start: int = 0) -> Iterator[tuple[bytes, Stored]]:
        """Yield each key of a database once, by `place_of` from `start` on. Some may have expired."""

    def first_copy(self, database: int) -> Iterator[Portion] | None:
        """Return the present keys in any order, if that is cheaper than `keys`. Some may come twice.

        Take the first portion at once. The source may advance between portions, and reports what they miss.
        """

    def find(self, database: int, key: bytes) -> Stored | None:
        """Return a key's value, which may have expired, or None."""

    def may_be_moving(self, database: int, key: bytes) -> bool:
        """Return whether a key that `find` lacks may be between two servers. `advance` reports it later."""

    def libraries(self) -> dict[bytes, bytes]:
        """Return the code of each function library, by name."""

    def block_writes(self) -> None:
        """Make every node reject writes until the block is lifted. Raises `WritesNotBlockedError`."""

    def mark_end(self) -> None:
        """Note where the source's changes end. Its writers have been blocked or stopped."""

    def confirm_end(self) -> bool:
        """Try to confirm that `advance` has reported every change up to the mark, and return whether it has.

        This may query the servers and change the copy. After False, call `advance`, and try again.

        Raises `WritesNotBlockedError` if clients have written since the mark.
        """

    def close(self) -> None:
        """Disconnect, and delete the copy."""
