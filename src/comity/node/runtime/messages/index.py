"""The messages of `comity.node.control.index_expiry`."""

from typing import Annotated

import msgspec

KIND_IDLE_QUERY = 230
"""An `IdleQuery`."""
KIND_IDLE_REPORT = 231
"""An `IdleReport`."""


class IdleQuery(msgspec.Struct, frozen=True, array_like=True):
    """Asks for how long some temporary indexes have been unused at the receiver."""

    name: tuple[int, int]
    """The sender's incarnation, and the time of sending on its monotonic clock."""
    numbers: list[int]


class IdleReport(msgspec.Struct, frozen=True, array_like=True):
    """The response to the `IdleQuery` with the same name."""

    name: tuple[int, int]
    idle_ns: dict[int, Annotated[int, msgspec.Meta(ge=0)]]
    """By index number."""
