"""The messages of `comity.node.groups.batched_reads`."""

from typing import Annotated

import msgspec

KIND_BATCHED_READ = 213
"""A `BatchedReadRequest`."""
KIND_BATCHED_READ_REPLIES = 214
"""A `BatchedReadReplies`."""
BATCHED_READ_KINDS = frozenset({KIND_BATCHED_READ, KIND_BATCHED_READ_REPLIES})


class GroupReads(msgspec.Struct, frozen=True, array_like=True):
    """Linearizable reads for one group, each from another client. The fields are like those of `Relay`."""

    group: int
    swap_epoch: int
    protocol: Annotated[int, msgspec.Meta(ge=2, le=3)]
    commands: Annotated[list[Annotated[list[bytes], msgspec.Meta(min_length=1)]], msgspec.Meta(min_length=1)]


class BatchedReadRequest(msgspec.Struct, frozen=True, array_like=True):
    """Reads for several groups that the receiver replicates."""

    name: tuple[int, int]
    """The sender's incarnation and a request ID."""
    parts: list[GroupReads]


class BatchedReadReplies(msgspec.Struct, frozen=True, array_like=True):
    """The response to the `BatchedReadRequest` with the same name."""

    name: tuple[int, int]
    replies: dict[int, list[bytes]]
    """The replies to each part that was not declined, by its position."""
    tokens: dict[int, bytes]
    """The session token for each group that was read."""
