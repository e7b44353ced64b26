"""The scrub's messages between nodes, and the state that it reports; see `comity.node.scrub`."""

from typing import Literal

import msgspec

Outcome = Literal["agreed", "incomplete", "diverged", "no-majority"]
"""The result of a comparison.

- agreed: every voter has sent a digest, and all digests are equal.
- incomplete: the digests are equal, but a voter has sent none.
- diverged: a majority of the voters agrees, and another replica differs.
- no-majority: the digests differ, and none is that of a majority of the voters.
"""

Stage = Literal["ready", "reading", "done", "missed"]
"""How far a replica is in a comparison: it waits for the marker, reads its data, has a digest, or will
never have one.
"""


class Verdict(msgspec.Struct, frozen=True, array_like=True):
    """The result of comparing a group's replicas at one log index."""

    marker: int
    """The random ID of the comparison."""
    index: int
    at_ms: int
    """When the comparison ended, in Unix milliseconds."""
    outcome: Outcome
    agreeing: tuple[int, ...]
    """The nodes with the digest that the most voters have."""
    differing: tuple[int, ...]
    """The nodes with any other digest."""
    missing: tuple[int, ...]
    """The voters that have sent no digest."""


class Divergence(msgspec.Struct, frozen=True, array_like=True):
    """Tells a backup that some replica of a group has had wrong data."""

    group: int
    marker: int
    """The ID of the comparison that established it."""
    agreed_ms: int
    """When all replicas last agreed before it, in Unix milliseconds, or 0."""
    wrong: tuple[int, ...]
    """The nodes that have differed from a majority, and have not agreed with one since."""


class DigestQuery(msgspec.Struct, frozen=True, array_like=True):
    """Invites a replica to a comparison, and asks how far it is. It is repeated until the verdict."""

    marker: int
    index: int
    """The log index of the marker entry, or 0 until the sender has applied it."""
    has_clients: bool
    """Whether the sender has traffic, so that idle replicas throttle their scrub too."""


class DigestReport(msgspec.Struct, frozen=True, array_like=True):
    """The response to a `DigestQuery`."""

    marker: int
    stage: Stage
    index: int = 0
    digest: bytes = b""


class ScrubRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks a node to start a scrub now."""

    only_group: bool = False
    """Whether it only asks the leader of the message's group for a comparison."""


class Damage(msgspec.Struct, frozen=True):
    """Stored data of this node that is missing, fails its checksum or cannot be decoded."""

    kind: Literal["engine", "wal", "shard"]
    """Whether it is a file of the storage engine, a WAL segment, or the records of one group."""
    name: str
    """The name of the file or the group."""
    reason: str
    groups: tuple[int, ...] = ()
    """The local groups that may have data in it."""


class LargeKey(msgspec.Struct, frozen=True):
    """One of the largest keys of a shard."""

    key: bytes
    type: str
    size_bytes: int


class ShardScrub(msgspec.Struct, frozen=True):
    """What this node knows about the comparisons of one local log-replicated group."""

    group: int
    name: str
    verdict: Verdict | None
    """The last verdict, or None if there has been none."""
    agreed_ms: int
    """When all replicas last agreed, in Unix milliseconds, or 0."""
    is_pending: bool
    """Whether a comparison is in progress, or has been requested and has no verdict yet."""
    keys_read: int
    """The progress of this replica's digest, out of `keys`. Both are 0 between comparisons."""
    keys: int
    largest_keys: tuple[LargeKey, ...] = ()
    """The largest keys at this replica's last digest since the node started, largest first."""


class ScrubStatus(msgspec.Struct, frozen=True):
    """The state of one node's scrub."""

    period_s: int
    """The time within which all data is read, or 0 if scrubs run only on request."""
    compares: bool
    """Whether replicas are compared. Always True."""
    is_verifying: bool
    """Whether a pass over the files is in progress or requested."""
    verified_bytes: int
    """The progress of that pass, out of about `total_bytes`."""
    total_bytes: int
    verified_ms: int
    """When the last pass over the files ended, in Unix milliseconds, or 0."""
    since_ms: int
    """When this node first ran with a scrub. An age counts from here if there is no result yet."""
    damage: tuple[Damage, ...]
    shards: tuple[ShardScrub, ...]
    is_extended: bool = False
    """Whether the scrub may outlast the period, because that is the default and the scrub is advancing."""

    @property
    def is_running(self) -> bool:
        """Whether any part of a scrub is in progress or requested."""
        return self.is_verifying or any(shard.is_pending for shard in self.shards)

    @property
    def oldest_ms(self) -> int:
        """The time since which all of this node's data has been scrubbed, in Unix milliseconds."""
        compared = [shard.verdict.at_ms for shard in self.shards if shard.verdict is not None]
        return min([self.verified_ms or self.since_ms, *compared])
