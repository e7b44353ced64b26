"""The messages of flow control, see `comity.node.runtime.flow`."""

import msgspec

KIND_PART = 150
"""A `Part` of a large message to the same group."""
KIND_MARK = 151
"""A `Mark`."""
KIND_RECEIPT = 152
"""The response to a `Mark`: a `Receipt`."""
KIND_MOVING = 153
"""A `Moving`."""

Serial = tuple[int, int]
"""A node's incarnation and a counter. A node's serials increase, across connections and restarts."""


class Part(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The bytes at `offset` of the message `serial`, which has this `kind` and `size`."""

    serial: Serial
    kind: int
    offset: int
    size: int
    data: bytes


class Moving(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A notice that a group's client data is advancing slowly on one of the sender's links."""

    age_ns: int
    """An upper estimate of how long ago its request arrived. Older requests do not wait for it."""


class Mark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to confirm that the connection has been read up to here."""

    serial: Serial


class Receipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Confirms that everything before a `Mark` has arrived or is lost."""

    serial: Serial
    arrived_ns: int
    """The receiver's monotonic time. Only the differences between such times have a meaning."""
