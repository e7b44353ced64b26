"""The state of SWIM probing (SWIM 3.1): this node's probe, indirect probes for others, and local health."""

from comity.replica import NodeId


class Probe:
    """The local node's probe of `target` in the current protocol period.

    `helpers` are the members that were asked to ping the target indirectly, and `silent_helpers` are those of
    them that have sent no nack yet.
    """

    __slots__ = ("acknowledged", "helpers", "indirect_at_ns", "number", "silent_helpers", "target")

    def __init__(self, number: int, target: NodeId, indirect_at_ns: int) -> None:
        self.number = number
        self.target = target
        self.indirect_at_ns = indirect_at_ns
        """When to start probing indirectly; NEVER once that has begun or the probe is acknowledged."""
        self.helpers: list[NodeId] = []
        self.silent_helpers: list[NodeId] = []
        self.acknowledged = False


class Relay:
    """A ping that this node sends to `target` on behalf of `origin`, in response to a `PingRequest`.

    `number` is the sequence number of the origin's probe. Without an ack by `nack_ns`, the origin is sent a
    nack; `nack_ns` is NEVER if it asked for none or was already sent one. The relay is forgotten at
    `expires_ns`.
    """

    __slots__ = ("expires_ns", "nack_ns", "number", "origin", "target")

    def __init__(self, origin: NodeId, number: int, target: NodeId, nack_ns: int, expires_ns: int) -> None:
        self.origin = origin
        self.number = number
        self.target = target
        self.nack_ns = nack_ns
        self.expires_ns = expires_ns


class LocalHealth:
    """Lifeguard's local health multiplier (LHA-Probe), a node's estimate of its own slowness.

    The score runs from 0 (healthy) to `max_score` and stretches this node's probe timeout and period.
    A slow node misses replies that were sent in time, and would otherwise suspect healthy members.
    """

    __slots__ = ("max_score", "score")

    def __init__(self, max_score: int) -> None:
        self.max_score = max_score
        self.score = 0

    @property
    def multiplier(self) -> int:
        """The factor for timeouts; 1 when healthy."""
        return self.score + 1

    def improve(self) -> None:
        """Lower the score after a probe was acknowledged, directly or indirectly."""
        self.score = max(0, self.score - 1)

    def degrade(self) -> None:
        """Raise the score after a failed probe, a missed nack, or refuting a suspicion of this node."""
        self.score = min(self.max_score, self.score + 1)
