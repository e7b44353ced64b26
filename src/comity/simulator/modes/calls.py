"""The record of a client's command, and the keys that have a meaning for the checks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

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
READS = ("GET", "HGET", "SISMEMBER")


def registers_of(level: str) -> list[str]:
    """Return the keys that only the clients of one level write, and that its history checker follows."""
    return [f"{PREFIX}{level}{number}" for number in range(3)]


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

    def __str__(self) -> str:
        reply = "no reply" if self.replied_ns == NEVER else str(self.reply).rstrip(".")
        return (
            f"{' '.join(self.words).rstrip('.')} -> {reply} ({self.level}, session {self.session}, "
            f"node {self.node}, at {self.sent_ns // MILLISECOND_NS} ms)"
        )
