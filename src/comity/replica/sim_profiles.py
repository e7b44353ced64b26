"""How a protocol is tried and drawn in simulations. Its folder may say so in `trials.py`; all has a default.

`TRIALS` there is a tuple of `SimProfile`, `DRAWN` one of `DiagramStyle`. Without them a protocol is
tried once, with what
its kind allows, and its messages are drawn by the words in their names.
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec

Weights = tuple[tuple[str, int], ...]
"""(operation, how often beside the others)."""

UPDATES: Weights = (("set", 34), ("get", 40), ("setnx", 4), ("getset", 6), ("del", 5))
"""For registers whose writes may depend on what is there."""
OVERWRITES: Weights = (("set", 44), ("get", 50), ("delete", 6))
"""For registers that are written blindly."""

Kind = TypeVar("Kind", bound="SimProfile")


class SimProfile(msgspec.Struct, frozen=True, kw_only=True):
    """A keyspace of a protocol, and what is asked of it while things go wrong."""

    name: str = ""
    """What is added to the protocol's name; nothing for the protocol as people use it."""
    special: bool = False
    """Whether it presses one weak spot, and is run only where it is asked for by name."""
    level: str = ""
    """The consistency level; the strongest that the protocol promises where it is left out."""
    options: dict[str, Any] = {}
    """Options of the protocol."""
    bounds: dict[str, Any] = {}
    """More options, which bound what may be lost, so that the losses can be judged."""
    registers: Weights = ()
    """What is asked of single registers. Where it is left out, a log is asked for everything a log can do."""
    counters: bool | None = None
    """Whether registers are also asked to INCR and APPEND; as their protocol allows where it is left out."""
    levels: tuple[str, ...] = ()
    """One is drawn for each client; all clients have the keyspace's own where it is left out."""
    converges: bool = True
    """Whether all replicas hold the same in the end."""
    loses: bool = False
    """Whether acknowledged writes may be lost, so that only what is said about that is judged."""
    spares: bool = True
    """Whether it goes on without a minority of its replicas. Else no disk is damaged for good."""
    keys: int = 4
    """How many registers there are."""
    shared: int = 3
    """How many keys the clients of one weaker level have together."""
    totals: bool = False
    """Whether counters are shared by all clients, and their sums judged in the end."""
    removals: bool = False
    """Whether counters are deleted while others count, of which only convergence is asked."""
    kin: tuple[str, ...] = ()
    """Protocols to which its keyspace may go while it is tried: all promise what is judged."""
    transactions: bool = False
    """Whether clients ask for transactions over its keys and those of others."""
    moves: float = 0.0
    """The probability that a client goes on at another node after an answer, with its session's token."""

    def but(self: Kind, name: str, **changes: Any) -> Kind:
        """A special trial that is like this one but for these fields."""
        return msgspec.structs.replace(self, name=name, special=True, **changes)


class DiagramStyle(msgspec.Struct, frozen=True):
    """Messages that look alike in space-time diagrams."""

    kind: str
    """The word in the legend."""
    colour: str
    """Of their arrows, as #rrggbb."""
    messages: tuple[str, ...]
    """The names of their types, or words in them."""
