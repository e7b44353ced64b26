"""The state of SWIM probes in flight: this node's own, and indirect ones for other nodes (SWIM 3.1)."""

from __future__ import annotations

from comity.replica import NodeId


class Probe:
    """The current period's probe. `helpers` probe indirectly, and `silent_helpers` have sent no nack yet."""

    __slots__ = ("acknowledged", "helpers", "indirect_at_ns", "number", "silent_helpers", "target")

    def __init__(self, number: int, target: NodeId, indirect_at_ns: int) -> None:
        self.number = number
        self.target = target
        self.indirect_at_ns = indirect_at_ns
        self.helpers: list[NodeId] = []
        self.silent_helpers: list[NodeId] = []
        self.acknowledged = False


class Relay:
    """An indirect probe on behalf of `origin`, which knows it as `number`. A nack is due at `nack_ns`."""

    __slots__ = ("expires_ns", "nack_ns", "number", "origin", "target")

    def __init__(self, origin: NodeId, number: int, target: NodeId, nack_ns: int, expires_ns: int) -> None:
        self.origin = origin
        self.number = number
        self.target = target
        self.nack_ns = nack_ns
        self.expires_ns = expires_ns
