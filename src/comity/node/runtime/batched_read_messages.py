"""The messages of `comity.node.groups.batched_reads`. Since format 11."""

from __future__ import annotations

from typing import Annotated

import msgspec

KIND_READ_BUNDLE = 213
"""A `ReadBundle`."""
KIND_BUNDLE_REPLIES = 214
"""A `BundleReplies`."""
BUNDLE_KINDS = frozenset({KIND_READ_BUNDLE, KIND_BUNDLE_REPLIES})


class GroupReads(msgspec.Struct, frozen=True, array_like=True):
    """Linearizable reads for one group, each from another client. The fields are like those of `Relay`."""

    group: int
    swap_epoch: int
    protocol: Annotated[int, msgspec.Meta(ge=2, le=3)]
    commands: Annotated[list[Annotated[list[bytes], msgspec.Meta(min_length=1)]], msgspec.Meta(min_length=1)]


class ReadBundle(msgspec.Struct, frozen=True, array_like=True):
    """Reads for several groups that the receiver replicates."""

    name: tuple[int, int]
    """The sender's incarnation and a request ID."""
    parts: list[GroupReads]


class BundleReplies(msgspec.Struct, frozen=True, array_like=True):
    """The response to the `ReadBundle` with the same name."""

    name: tuple[int, int]
    replies: dict[int, list[bytes]]
    """The replies to each part that was not declined, by its position."""
    tokens: dict[int, bytes]
    """The session token for each group that was read."""
