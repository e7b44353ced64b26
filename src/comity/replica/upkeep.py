"""Optional interfaces of a `KeyedCore`, which the node uses to list keys and to reclaim expired ones."""

from collections.abc import Callable, Collection, Iterable
from typing import Protocol, runtime_checkable

from comity.replica.effects import NodeId


@runtime_checkable
class VersionedCore(Protocol):
    """A replication core whose replicas may each lack acknowledged writes, and whose stored values have
    ordered versions.
    """

    @property
    def listable(self) -> bool:
        """Whether this replica's stored keys belong to the current view, and so may be listed."""

    def version(self, cell: bytes) -> tuple[int, int]:
        """Return the version of a stored client value. The replica with the highest version has the newest
        value.
        """

    def is_read_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Return True if `nodes` together hold every acknowledged write of every key."""


@runtime_checkable
class TrimmingCore(Protocol):
    """A replication core in which each replica drops expired data from its own storage."""

    def values(self, cell: bytes) -> list[bytes]:
        """Return all client values in `cell`, the bytes stored for one key. There can be several if the
        keyspace keeps concurrent versions (siblings).
        """

    def trim(self, now_ns: int, key: bytes, remainder: Callable[[bytes], bytes | None]) -> None:
        """Replace each value of `key` by its unexpired part, which `remainder` computes, without changing its
        version.
        """


@runtime_checkable
class SiblingCore(Protocol):
    """A replication core that can keep the concurrent values (siblings) of a key."""

    @property
    def keeps_siblings(self) -> bool:
        """Whether its options tell it to."""

    @property
    def empty_context(self) -> bytes:
        """The context of a write that supersedes nothing."""

    def merged_values(self, cells: Iterable[bytes | None]) -> tuple[bytes | None, ...]:
        """Return the values that remain of several replicas' records of a key, newest first."""


@runtime_checkable
class CollectingCore(Protocol):
    """A replication core that needs round trips to collect tombstones, so that writes can outpace it."""

    def take_late_collections(self) -> int | None:
        """Return the number of tombstones collected since the last call, or None unless it is behind."""


@runtime_checkable
class StabilityCore(Protocol):
    """A replication core that tracks causal stability: whether a write concurrent with a given one can still
    arrive.
    """

    def is_stable(self, token: bytes) -> bool:
        """Return True if every replica has the writes that a session token covers, and this one has all
        writes concurrent with them.
        """
