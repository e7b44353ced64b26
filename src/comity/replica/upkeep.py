"""Optional abilities of a `KeyedCore`, which the host uses to list keys and to reclaim expired ones."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol, runtime_checkable

from comity.replica.effects import NodeId


@runtime_checkable
class VersionedCore(Protocol):
    """A core whose replicas may each lack acknowledged writes, and whose cells have ordered versions."""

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
    """A core in which each replica drops expired data from its own cells."""

    def values(self, cell: bytes) -> list[bytes]:
        """Return all client values in a stored cell. There can be several if the keyspace keeps siblings."""

    def trim(self, now_ns: int, key: bytes, remainder: Callable[[bytes], bytes | None]) -> None:
        """Replace each value of a key by its unexpired remainder, and keep its version."""


@runtime_checkable
class StabilityCore(Protocol):
    """A core that tracks causal stability."""

    def is_stable(self, token: bytes) -> bool:
        """Return True if every replica has the writes that a session token covers, and this one has all
        writes concurrent with them.
        """
