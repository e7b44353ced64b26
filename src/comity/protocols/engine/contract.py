"""The interface of an external backend (an "engine"): ordered rows with compare-and-set.

Each replication group has a *space* in the backend, which holds its rows and a fencing epoch, the *fence*.
Every read, scan and write carries an epoch, which the backend compares with the fence in the same atomic
step. A *place* is the key of a row.

Every driver implements `Engine`, which is enough for commands on one key. Transactions, scripts and commands
on several keys need a `TransactionalEngine`.
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, cast

from xxhash import xxh3_64_digest

ABSENT = 0
"""The version of a row that does not exist."""
ANY = -1
"""The expected version that makes a write unconditional."""
ERASED = (1 << 63) - 1
"""The fence of an erased space, which rejects every epoch."""
FIRST_GENERATION, VERSION_BITS = 1 << 30, 30
"""The lowest generation of an attached space, and the number of bits below the generation in an epoch."""
ANSWER_BYTES = 4 << 20
"""The soft size limit of a response. Its last row may exceed the limit."""
PATIENCE_S = 3.0
"""The approximate timeout of a backend call, in seconds."""

VALUES, MARKS = b"k", b"m"
"""The row key prefixes of client values, and of the markers for keys changed during a migration."""
PROBE = b"p"
"""The key of a row that is written only to find out whether writes work."""
DESCRIPTION = b"d"
"""The key of the row that says which keyspace and shard a space belongs to."""
PLACE_BYTES = 9
"""The length of a row key's prefix and hash, which precede the client's key."""


def place_of(key: bytes, area: bytes = VALUES) -> bytes:
    """Return the backend's row key for `key`. Row keys sort in SCAN order."""
    return area + xxh3_64_digest(VALUES + key) + key


def end_of(area: bytes) -> bytes:
    """Return the exclusive upper bound of the row keys with the prefix `area`."""
    return bytes([area[0] + 1])


class EngineError(Exception):
    """A failed backend call. Unless a subclass says otherwise, its outcome is indeterminate."""


class Unavailable(EngineError):
    """A temporary failure. The call had no effect and may be retried."""


class NoConnectionLeft(Unavailable):
    """The backend works, but admits no further connection until another one is closed."""


class Rejected(EngineError):
    """A permanent failure. The call had no effect, and will fail until an operator intervenes."""


class TooLarge(Rejected):
    """A call that had no effect because it, or its response, exceeds a limit. The message names the limit."""


class Full(Rejected):
    """A write that had no effect because the backend is out of space. Deleting rows may still work."""


class TakenOver(Rejected):
    """A call that had no effect because its space has been attached since the caller got it."""


class Fenced(EngineError):
    """A call that had no effect because its epoch is below the fence."""


class Space(NamedTuple):
    """A namespace in the backend that holds one replication group's rows, and the caller's fencing epoch."""

    name: str
    epoch: int

    def check(self, fence: int | None) -> None:
        """Raise `Fenced` if the backend's stored epoch `fence` is above the caller's, or `Rejected` if it is
        None because the space does not exist or has another owner.
        """
        if fence is None:
            raise Rejected(
                "the keyspace's data is missing; check whether the backend was emptied or the URL "
                "points to a different one; if it has an earlier dump, a cluster needs "
                "`comity keyspace attach`, and `comity serve --backend` a restart"
            )
        if fence > self.epoch:
            if fence != ERASED and generation_of(fence) > generation_of(self.epoch):
                raise TakenOver(
                    "these rows have been attached elsewhere; use the cluster that has them. In a cluster, "
                    "`comity keyspace attach` takes them back, and dropping the keyspace leaves them alone"
                )
            raise Fenced(f"the keyspace is fenced and no longer accepts requests from epoch {self.epoch}")


def generation_of(epoch: int) -> int:
    """Return the generation to which an epoch belongs; see `Claim`."""
    return generation if (generation := epoch >> VERSION_BITS) >= FIRST_GENERATION else 0


class Claim(NamedTuple):
    """A cluster's right to a space, which turns its catalogue versions into epochs.

    The creator has generation 0, and its epochs are its versions. Each attachment starts a higher generation,
    whose epochs count from `first_version` and exceed all those of earlier generations.
    """

    name: str
    generation: int = 0
    first_version: int = 0

    @classmethod
    def parse(cls, text: str) -> Claim:
        """Return the claim whose text, as the catalogue stores it, is `text`."""
        name, *numbers = text.split("@")
        return cls(name, *map(int, numbers))

    def __str__(self) -> str:
        return "@".join(map(str, self)) if self.generation else self.name

    def at(self, version: int) -> Space:
        """Return the space with the epoch of a catalogue version."""
        epoch = (self.generation << VERSION_BITS) + max(0, version - self.first_version)
        return Space(self.name, min(epoch, self.latest.epoch))

    @property
    def latest(self) -> Space:
        """The space with this generation's highest epoch, which only another owner or erasure fences."""
        return Space(self.name, (max(self.generation + 1, FIRST_GENERATION) << VERSION_BITS) - 1)


class Row(NamedTuple):
    """A row read from the backend, or to be written to it.

    `place` is the row key. `version` is the current version in a read, and the expected one in a write. A
    `value` of None means no row. `expires_ms` is the time from which the row may be deleted, or 0 for never.
    """

    place: bytes
    value: bytes | None
    version: int
    expires_ms: int = 0


class Range(NamedTuple):
    """The row keys in [start, end)."""

    start: bytes
    end: bytes


class Commit(NamedTuple):
    """Writes that take effect together, and only if all that they were computed from is unchanged."""

    versions: Mapping[bytes, int]
    """The version that each of these rows must have, which is `ABSENT` if it must not exist."""
    complete: Sequence[Range]
    """The ranges that must have no other rows than those in `versions`."""
    cleared: Sequence[Range]
    """The ranges whose rows are deleted. None of them contains one of `rows`."""
    rows: Sequence[Row]
    """The rows to write, or to delete whether or not they exist. Their keys are distinct, and their `version`
    has no meaning here.
    """

    @property
    def row_count(self) -> int:
        """What counts toward `Abilities.transaction_rows`."""
        return max(len(self.rows) + len(self.cleared), len(self.versions) + len(self.complete))

    @property
    def size_bytes(self) -> int:
        """What counts toward `Abilities.transaction_bytes`. A driver may name each checked row twice, to find
        out which is stale.
        """
        written = sum([len(row.place) + len(row.value or b"") for row in self.rows])
        return written + 2 * sum(map(len, self.versions))

    def rows_in_complete_ranges(self) -> list[int]:
        """Return how many rows each of the `complete` ranges must have."""
        if not self.complete:
            return []
        places = sorted(place for place, version in self.versions.items() if version != ABSENT)
        return [max(0, bisect_left(places, end) - bisect_left(places, start)) for start, end in self.complete]


class Abilities(NamedTuple):
    """The features and limits of a backend."""

    linearizable_reads: bool
    compare_and_set: bool
    keys_at_once: int
    """The maximum number of rows in one atomic call, not counting the row that holds the fencing epoch."""
    watch: bool
    """Whether the backend implements `changes`, which client-side caching requires."""
    expiry: bool
    """Whether the backend deletes rows at `expires_ms`. If not, the nodes sweep expired rows."""
    key_bytes: int
    """The maximum size of a client's key."""
    value_bytes: int
    """The maximum size of one value, and of all values in one `write`."""
    transaction_rows: int = 0
    """The maximum number of rows and ranges that a `snapshot` names, that a `commit` checks, and that it
    changes. It is 0 unless the driver is a `TransactionalEngine`.
    """
    transaction_bytes: int = 0
    """The maximum size of all row keys and values in a `commit`. It must exceed `value_bytes` by at least
    eight times `key_bytes`.
    """
    collection_bytes: int = 0
    """The maximum size of a collection that is divided into rows, or 0 if every value must stay in one row. A
    `snapshot` must be able to return half as much again.
    """

    def check(self) -> None:
        """Raise `Rejected` if the backend lacks a feature that comity requires."""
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
    """The result of inspecting a backend's configuration.

    `loses` is True if a crash or failover may lose an acknowledged write, and `loss` describes when.
    `remarks` holds further notes for the operator.
    """

    version: str
    settings: dict[str, str]
    loses: bool
    loss: str
    remarks: list[str]


class QuotaUse(NamedTuple):
    """The result of a driver's optional method `quota_use`, which returns None if it cannot tell.

    `used_bytes` includes old revisions and other applications' data. At `quota_bytes`, all writes fail. It is
    negative if there is no quota.
    """

    used_bytes: int
    quota_bytes: int


class Engine(Protocol):
    """A backend driver for one URL. Its calls block, must be thread-safe, and raise `EngineError`."""

    abilities: Abilities

    def inspect(self) -> Findings:
        """Report the backend's version and its durability settings."""

    def fence(self, space: Space) -> None:
        """Create the space if needed, and raise its stored fencing epoch to `space.epoch`. Never lower that
        epoch.
        """

    def read(self, space: Space, places: Sequence[bytes]) -> list[Row]:
        """Return one row per key in `places`.

        The result may cover only the first keys: at least two, unless the first row reaches `ANSWER_BYTES`.
        """

    def scan(self, space: Space, start: bytes, end: bytes, most: int) -> list[Row]:
        """Return up to `most` rows with keys in [start, end). An empty result means that the range
        is empty.
        """

    def write(self, space: Space, rows: Sequence[Row]) -> list[bool]:
        """Atomically write the rows whose expected version matches, and return whether each was written.

        Row keys are distinct, and a deletion always names a version that was read. A backend may also write
        none of the rows if one does not match.
        """

    def changes(self, space: Space) -> list[bytes] | None:
        """Return the row keys written since the previous call, or None if they are unknown."""

    def erase(self, name: str) -> bool:
        """Delete a batch of the rows of space `name`, keeping its fencing epoch. Call it until it returns
        True, which means that none remain.
        """

    def close(self) -> None:
        """Release the driver's connections."""


class TransactionalEngine(Engine, Protocol):
    """A driver that can read and change many rows atomically. Its `abilities` have `transaction_rows`."""

    def snapshot(self, space: Space, places: Sequence[bytes], ranges: Sequence[Range]) -> list[Row]:
        """Return the existing rows that have one of the keys `places` or lie in one of the `ranges`, as of
        one moment during the call. They may be in any order, and repeated. Raises `TooLarge`.
        """

    def commit(self, space: Space, commit: Commit) -> list[bytes]:
        """Check the conditions and apply the writes in one step, which is atomic with respect to all other
        calls. Return an empty list if that has succeeded.

        Otherwise write nothing, and return the key of at least one row that has another version, or the start
        of a range that has another row.
        """


class AttachableEngine(Engine, Protocol):
    """A driver whose spaces can be listed, and attached to another cluster."""

    def list_spaces(self) -> dict[str, int]:
        """Return the fence of each space that is not erased, by name. This must write nothing."""

    def retire(self, space: Space) -> bool:
        """Set the fence to `ERASED` unless it is above `space.epoch`, in one atomic step. Return whether it
        is `ERASED` now.
        """

    def guard_fences(self) -> None:
        """If the backend can, make `fence` with `ERASED` fail for spaces with a generation above 0. Releases
        before format 13 call that in place of `retire`. A driver that can do so sets `has_guard` to True.
        """


def is_attachable(engine: Engine) -> bool:
    """Return whether a driver is an `AttachableEngine`."""
    return all(hasattr(engine, name) for name in ("list_spaces", "retire", "guard_fences"))


def attachable(engine: Engine) -> AttachableEngine:
    """Return the driver, or raise `Rejected` if it is no `AttachableEngine`."""
    if not is_attachable(engine):
        raise Rejected("the backend's driver cannot list or attach keyspaces")
    return cast("AttachableEngine", engine)


Ask = Callable[[Callable[[Engine], Any], Callable[[Any], None], Callable[[EngineError], None]], None]
"""A function that runs a blocking backend call asynchronously. Its arguments are (call, on_result,
on_error).
"""
