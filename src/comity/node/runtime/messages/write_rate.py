"""The message of `comity.node.groups.write_pacing`."""

from typing import Annotated

import msgspec

KIND_WRITE_RATE = 245
"""A `WriteRate`."""


class WriteRate(msgspec.Struct, frozen=True, array_like=True):
    """How much each node may write to the sender's replicas. It holds briefly, unless it is repeated."""

    bytes_per_second: Annotated[int, msgspec.Meta(ge=1, le=1 << 40)]
    is_far_behind: bool
    """Whether the sender is catching up. The rate then holds only for the groups that it leads."""
