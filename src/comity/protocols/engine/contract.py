"""What comity asks of another system that is to hold a keyspace: rows in order, and compare-and-set.

A group has a *space* there: rows, and one number, its *fence*. A call names the epoch in which it was made,
and the engine compares that with the fence in the same atomic step in which it reads or writes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from xxhash import xxh3_64_digest

ABSENT = 0
"""The version of a row that is not there."""
ANY = -1
"""Whatever version a row has."""
ERASED = (1 << 63) - 1
"""The fence of a space that is no more."""
ANSWER_BYTES = 4 << 20
"""The last row of an answer may go beyond it."""
PATIENCE_S = 3.0
"""A call ends within about so long."""

VALUES, MARKS = b"k", b"m"
"""How places begin: of keys, and of the marks that say which have changed while they leave."""
PLACE_BYTES = 9


def place_of(key: bytes, area: bytes = VALUES) -> bytes:
    """Where a key is: in the order of SCAN."""
    return area + xxh3_64_digest(VALUES + key) + key


def end_of(area: bytes) -> bytes:
    """The first place behind an area."""
    return bytes([area[0] + 1])


class EngineError(Exception):
    """A call has failed, and may or may not have taken effect, or may yet."""


class Unavailable(EngineError):
    """Nothing was done; it may work later."""


class Rejected(EngineError):
    """Nothing was done, nor will be until somebody changes something."""


class Fenced(EngineError):
    """Nothing was done: the fence is above the epoch."""


class Space(NamedTuple):
    """Which rows a call is about, and when it was made."""

    name: str
    epoch: int

    def check(self, fence: int | None) -> None:
        """Raise unless that fence, None for none, lets it pass."""
        if fence is None:
            raise Rejected(
                "the keyspace's data is missing; check whether the backend was emptied or the URL "
                "points to a different one"
            )
        if fence > self.epoch:
            raise Fenced(f"the keyspace is fenced and no longer accepts requests from epoch {self.epoch}")


class Row(NamedTuple):
    """Read, it has the version that its last write gave it; to be written, the one that it must have then.
    value: None for no row. expires_ms: from when on nobody needs it, 0 for never."""

    place: bytes
    value: bytes | None
    version: int
    expires_ms: int = 0


class Abilities(NamedTuple):
    """What an engine can do."""

    linearizable_reads: bool
    compare_and_set: bool
    keys_at_once: int
    """Rows in one atomic step, beside the fence."""
    watch: bool
    """Whether it has `changes`. Without, clients can keep nothing that they have read."""
    expiry: bool
    """Whether it deletes rows by their `expires_ms`. Without, nodes sweep."""
    key_bytes: int
    value_bytes: int
    """Of one value; a write of several rows has no more in all."""

    def check(self) -> None:
        """Raise `Rejected` where no keyspace can be built on them."""
        needed = {
            "linearizable reads": self.linearizable_reads,
            "compare-and-set": self.compare_and_set,
            "two-key transactions": self.keys_at_once >= 2,
        }
        if lacking := [name for name, there in needed.items() if not there]:
            raise Rejected(
                f"the backend does not support {' and '.join(lacking)}, which comity needs to fence writes"
            )


class Findings(NamedTuple):
    """What the configuration of an engine means. loses: whether an acknowledged write may be lost by a crash
    or a fail-over. loss: when. remarks: what else one should know."""

    version: str
    settings: dict[str, str]
    loses: bool
    loss: str
    remarks: list[str]


class Engine(Protocol):
    """One system at one URL. Calls block, come from several threads, and raise `EngineError`."""

    abilities: Abilities

    def inspect(self) -> Findings:
        """Look at its configuration."""

    def fence(self, space: Space) -> None:
        """Make the space if it is new, and raise its fence to the epoch; never lower it."""

    def read(self, space: Space, places: Sequence[bytes]) -> list[Row]:
        """A row for each place; or for the first ones, two at least unless one has `ANSWER_BYTES`."""

    def scan(self, space: Space, start: bytes, end: bytes, most: int) -> list[Row]:
        """The first rows from one place up to another; none only where there are none."""

    def write(self, space: Space, rows: Sequence[Row]) -> list[bool]:
        """In one step write those rows that have the version named; which these were. No place comes twice,
        and what is deleted names a version that was read. An engine may write none because one has another
        version."""

    def changes(self, space: Space) -> list[bytes] | None:
        """The places that were written since this was last called; None where that is not known."""

    def erase(self, name: str) -> bool:
        """Delete rows of a space, as many as can be in one call; whether none is left. The fence stays."""

    def close(self) -> None:
        """Nothing more is asked."""


Ask = Callable[[Callable[[Engine], Any], Callable[[Any], None], Callable[[EngineError], None]], None]
"""(one call of an engine, who is told its result, who is told its failure): a shell makes the call."""
