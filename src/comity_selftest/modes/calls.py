"""The record of a client's command, and the keys that have a meaning for the checks."""

from dataclasses import dataclass
from typing import Any, NamedTuple

from comity.replica import NEVER
from comity.simulator.sim_profiles import NAME
from comity.units import MILLISECOND_NS

PREFIX = f"{NAME}:"
COUNTER = f"{PREFIX}counter"
CART = f"{PREFIX}cart"
"""The prefix of the keys that clients read and then write, to make siblings."""
CAUSE, EFFECT = PREFIX + "{pair}cause", PREFIX + "{pair}effect"
"""Two keys of one shard. A pipeline writes them in this order, and other clients read them in reverse."""
FIELDS = ("a", "b", "c")
READS = ("GET", "HGET", "SISMEMBER", "PEXPIRETIME")
"""The reads of a single value."""
SIBLINGS = "COMITY.SIBLINGS"
CLOCK_SKEW_NS = 300 * MILLISECOND_NS
"""The most by which the clocks of two nodes differ."""


def registers_of(level: str) -> list[str]:
    """Return the keys that only the clients of one level write, and that its history checker follows."""
    return [f"{PREFIX}{level}{number}" for number in range(3)]


class Expiry(NamedTuple):
    """The earliest and the latest time at which a value expires at some node."""

    earliest_ns: int
    latest_ns: int


@dataclass(eq=False)
class Call:
    """A command on one key. `number` orders all calls as they were sent."""

    number: int
    words: tuple[str, ...]
    level: str
    node: int
    session: int
    """Stays the same when a client takes its token to another connection."""
    connection: int
    sent_ns: int
    quorum: int = 0
    replied_ns: int = NEVER
    outcome: str = "info"
    """Either "ok", "fail" or "info" (indeterminate)."""
    reply: Any = None

    @property
    def name(self) -> str:
        return self.words[0]

    @property
    def key(self) -> str:
        return self.words[1]

    @property
    def arguments(self) -> tuple[str, ...]:
        """The words after the key."""
        return self.words[2:]

    @property
    def element(self) -> str | None:
        """For a command on a hash or a set, its field or member. None for a command with only a key."""
        return self.arguments[0] if self.arguments else None

    @property
    def written_value(self) -> str | int | None:
        """What a read gets after this write, with None for an absent key or element."""
        match self.words:
            case ("SET", _, value, *_) | ("HSET", _, _, value):
                return value
            case ("SADD", *_):
                return 1
        return None

    @property
    def written_expiry_ms(self) -> int | None:
        """What PEXPIRETIME returns after this PEXPIREAT. None for any other call."""
        return int(self.arguments[0]) if self.name == "PEXPIREAT" else None

    @property
    def expiry(self) -> Expiry:
        """When the value of this write expires. Its TTL starts between the call and the acknowledgement."""
        if self.words[3:4] != ("PX",):
            return Expiry(NEVER, NEVER)
        ttl_ns = int(self.words[4]) * MILLISECOND_NS
        latest_ns = self.replied_ns + ttl_ns + CLOCK_SKEW_NS if self.outcome == "ok" else NEVER
        return Expiry(self.sent_ns + ttl_ns - CLOCK_SKEW_NS, latest_ns)

    def __str__(self) -> str:
        reply = "no reply" if self.replied_ns == NEVER else str(self.reply).rstrip(".")
        level = f"{self.level}, quorum {self.quorum}" if self.quorum else self.level
        return (
            f"{' '.join(self.words).rstrip('.')} -> {reply} ({level}, session {self.session}, "
            f"node {self.node}, at {self.sent_ns // MILLISECOND_NS} ms)"
        )
