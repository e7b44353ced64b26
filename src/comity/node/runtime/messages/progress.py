"""The messages of `comity.node.control.old_copies`."""

from typing import Annotated

import msgspec

KIND_PROGRESS = 142
"""A `ProgressReport`."""
KIND_COPY_REFUSED = 143
"""A `CopyNotice` about a node that the sender refuses, or about the sender if another node refuses it."""
KIND_COPY_ACCEPTED = 144
"""The response to that notice from a node that has accepted the copy: the same `CopyNotice`."""
KIND_AWAIT_LEADERS = 145
"""Tells an accepted copy to replicate only with the sender until its groups have leaders. It has no body."""


class ProgressReport(msgspec.Struct, frozen=True, array_like=True):
    """The progress that the sender will always show in its handshakes with the receiver."""

    sequence: Annotated[int, msgspec.Meta(ge=0)]


class CopyNotice(msgspec.Struct, frozen=True, array_like=True):
    """Names a node that runs on an old copy of its data directory."""

    node: int
