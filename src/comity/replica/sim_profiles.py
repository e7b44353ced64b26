"""Settings for simulating a protocol and drawing its messages.

A protocol's `sim_profiles.py` may define `TRIALS`, a tuple of `SimProfile`, and `DRAWN`, a
tuple of `DiagramStyle`. By default a protocol gets one profile with every operation that it supports, and its
messages are styled by the words in their names.
"""

from typing import Any, Self

import msgspec

Weights = tuple[tuple[str, int], ...]
"""An operation mix, as (operation, relative weight) pairs."""

UPDATES: Weights = (("set", 34), ("get", 40), ("setnx", 4), ("getset", 6), ("del", 5))
"""The operation mix for registers that support read-modify-write."""
OVERWRITES: Weights = (("set", 44), ("get", 50), ("delete", 6))
"""The operation mix for registers that support only blind writes."""


class SimProfile(msgspec.Struct, frozen=True, kw_only=True):
    """A keyspace configuration and workload to simulate under faults."""

    name: str = ""
    """A suffix for the protocol's name; empty for the default profile."""
    special: bool = False
    """Whether the profile targets one weak spot, and runs only when requested by name."""
    level: str = ""
    """The consistency level. Defaults to the strongest that the protocol supports."""
    options: dict[str, Any] = {}
    """Options of the protocol."""
    bounds: dict[str, Any] = {}
    """Further protocol options that limit how many acknowledged writes may be lost. The simulator checks that
    the limit holds.
    """
    registers: Weights = ()
    """The operation mix of the workload on single keys. If empty, a log-based protocol gets the full workload
    of the simulator.
    """
    counters: bool | None = None
    """Whether the workload includes INCR, APPEND and commands on collections. None includes them if the
    protocol supports them.
    """
    levels: tuple[str, ...] = ()
    """The consistency levels from which each client picks one. If empty, all use the keyspace's level."""
    converges: bool = True
    """Whether all replicas must hold the same data at the end."""
    loses: bool = False
    """Whether acknowledged writes may be lost, so that only the guarantees about loss are checked."""
    spares: bool = True
    """Whether the protocol survives losing a minority of replicas. If not, no disk fails permanently."""
    keys: int = 4
    """The number of keys in the register workload."""
    shared: int = 3
    """The number of keys shared by the clients of each weaker consistency level."""
    totals: bool = False
    """Whether the clients of weaker consistency levels share counters, whose totals are checked at
    the end.
    """
    removals: bool = False
    """Whether counters are deleted during increments. Such counters are checked only for convergence."""
    kin: tuple[str, ...] = ()
    """The names of the protocols to which the keyspace may migrate during a run. Each must provide the
    guarantees that the run checks.
    """
    transactions: bool = False
    """Whether clients run transactions that span this keyspace and others."""
    moves: float = 0.0
    """The probability that a client switches nodes after a reply, taking its session token along."""

    def but(self, name: str, **changes: Any) -> Self:
        """Return a copy named `name`, marked `special`, with the given fields changed."""
        return msgspec.structs.replace(self, name=name, special=True, **changes)


class DiagramStyle(msgspec.Struct, frozen=True):
    """The style of a group of message types in space-time diagrams."""

    kind: str
    """The label in the legend."""
    colour: str
    """The arrow colour, as #rrggbb."""
    messages: tuple[str, ...]
    """The names of the message types, or words that occur in those names."""
