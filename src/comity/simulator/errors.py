"""What a simulation finds."""

from __future__ import annotations

import msgspec


class Witness(msgspec.Struct, frozen=True, kw_only=True):
    """Which operations show a violation, in virtual time."""

    key: str
    asked_ns: tuple[int, ...]
    """When those were asked whose answers cannot be."""
    from_ns: int
    to_ns: int
    """They lie between these, with the few that they contradict."""


class Violation(msgspec.Struct, frozen=True, kw_only=True):
    """A promise that was broken."""

    kind: str
    """What was broken; the shrinker keeps it. state-machine-safety: two nodes applied different entries at
    one index, or one was changed. election-safety: two leaders of one term. invariant: a replica or host
    found itself in a forbidden state. linearizability, level, session, order, total, elements: what clients
    saw. reply: an error that no sound node gives. digest: replicas differ at one index. corruption: damaged
    bytes were accepted, or sound ones refused. liveness: faults ended and it did not recover. exception: a
    crash of the program itself. format: a frame did not survive coding. double-vote: an honest replica
    has signed two votes in one step. time: a log is far ahead of all clocks."""
    detail: str
    """The same in words."""
    time_ms: int = 0
    """In virtual time."""
    node: int = 0
    """The node where it showed, 0 for none in particular."""
    guilt: Witness | None = None
    """Where a checker of histories has found it."""


class ViolationFound(Exception):
    """Stops a simulation at once."""

    def __init__(self, kind: str, detail: str, node: int = 0, guilt: Witness | None = None) -> None:
        super().__init__(f"{kind}: {detail}")
        self.kind = kind
        self.detail = detail
        self.node = node
        self.guilt = guilt
