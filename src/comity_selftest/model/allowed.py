"""What a cluster may do that one Redis server does not, and the causes that allow it.

`generated.differences` says how two replies may differ. This module has the errors that mean "not executed"
or "unknown". The manual's other differences are in the steps of the model that they concern:

- Across shards, SCAN, DBSIZE and RANDOMKEY are not atomic. Nor are MGET, JSON.MGET, EXISTS, TOUCH,
  DEL and UNLINK across the shards of an external backend. See `actions`.
- A search reads each shard at one instant, but not all at the same one. See `full_scan`.
- An aggregation reads a shard in batches, and scores may use earlier statistics. See `scans`.
- A command that overlaps the creation or removal of an index may find it or not. See `indexes`.
- FT.DROPINDEX DD is atomic only for each key, and ends early if the index is dropped. See `scans`.
- EXEC may fail without a change if a watched key migrates or is swapped, or during an upgrade. With several
  groups, it may also notice a change of consumer groups. See `search`.
- A listing of an external backend is atomic only in a transaction or script. See `actions`.
- Each database has its own `maxmemory`, so one that does not exist yet is not full. See `actions`.
"""

from typing import NamedTuple

from comity.simulator.commands.steps import Words, without_once

FAULTS = "faults"
"""Nodes, links or disks fail."""
MIGRATION = "migration"
"""Keys move to another group."""
SWAPS = "swaps"
"""A client sends SWAPDB."""
SHARDS = "shards"
"""A database has several groups."""
DATABASES = "databases"
"""The clients use several databases."""
KILLS = "kills"
"""An operator kills long scripts, or has lowered `busy-reply-threshold`."""
RESTARTS = "restarts"
"""A node may lack a script: it cannot get it from its peers now, or all nodes have restarted."""
UPGRADE = "upgrade"
"""The cluster has started in the previous format, in which some commands behave as they used to."""
CONTENTION = "contention"
"""The round has lasted longer than the request deadline."""
LONG_SCRIPTS = "long scripts"
"""The round has lasted longer than the default `busy-reply-threshold`."""
BACKEND = "backend"
"""An external backend stores some keys."""
SMALL_BACKEND = "small backend"
"""It changes only a few rows atomically."""
BASIC_BACKEND = "basic backend"
"""Its driver has no transactions."""
BACKEND_FAULTS = "backend faults"
"""It restarts, or calls to it fail."""
FAILED_REQUESTS = "failed requests"
"""A fault has answered a node's own request to a group with an error, and before its deadline."""
BUSY_THRESHOLD_NS = 5_000_000_000
FASTEST_CLOCK = 1.02
"""The rate of a node's clock under the worst "drift" fault."""

_NOT_STORED = b"is no longer stored"
_LOST_INDEX = (b"failed with: Unknown Index name", b"and then the index was dropped")


class Refusal(NamedTuple):
    """An error which promises that nothing was executed."""

    text: bytes
    """A part of the reply."""
    causes: tuple[str, ...]
    """The error is allowed only in a round with one of these, or in any round if there are none."""
    needs_all: bool = False
    """Whether it needs all of them."""

    def is_allowed(self, causes: frozenset[str]) -> bool:
        """Return whether a round with these causes may have the error."""
        return causes.issuperset(self.causes) or not (self.needs_all or causes.isdisjoint(self.causes))


REFUSALS = (
    Refusal(b"CLUSTERDOWN ", (FAULTS,)),
    Refusal(b"LOADING ", (FAULTS,)),
    Refusal(b"MISCONF ", (FAULTS,)),
    Refusal(b"TRYAGAIN this node is catching up", (FAULTS,)),
    Refusal(b"TRYAGAIN the command could not be recorded", (FAULTS,)),
    Refusal(b"TRYAGAIN timed out waiting for keys", (FAULTS, MIGRATION)),
    Refusal(b"TRYAGAIN the keys are migrating", (FAULTS, MIGRATION)),
    Refusal(b"TRYAGAIN the keyspace has been reconfigured", (FAULTS, MIGRATION)),
    Refusal(b"TRYAGAIN too many commands are waiting", (FAILED_REQUESTS,)),
    Refusal(b"so the swap was cancelled", (FAULTS,)),
    Refusal(b"an earlier WATCH failed", (FAULTS, MIGRATION)),
    Refusal(b"kept conflicting", (FAULTS, CONTENTION)),
    Refusal(b"is still being built", (FAULTS, CONTENTION)),
    Refusal(b"BUSY comity is busy", (KILLS, LONG_SCRIPTS)),
    Refusal(b"Script killed by user", (KILLS,)),
    Refusal(b"NOSCRIPT ", (RESTARTS,)),
    Refusal(b"CLUSTERDOWN ", (BACKEND_FAULTS,)),
    Refusal(b"an earlier WATCH failed", (BACKEND_FAULTS, SMALL_BACKEND, BASIC_BACKEND)),
    Refusal(b"is in an external backend, so it takes part in no", (SHARDS,)),
    Refusal(b"CROSSSLOT Keys in request", (BACKEND, SHARDS), needs_all=True),
    Refusal(b"rows that the backend reads or changes atomically", (SMALL_BACKEND,)),
    Refusal(b"its driver cannot change several keys atomically", (BASIC_BACKEND,)),
    Refusal(b"CLIENT ONCE cannot store a reply that can differ", ()),
)


def is_refusal(reply: bytes, causes: frozenset[str]) -> bool:
    """Return whether a reply is an error that means "not executed", and has one of its causes."""
    return reply[:1] == b"-" and any(each.text in reply and each.is_allowed(causes) for each in REFUSALS)


def is_unknown(reply: bytes | None, causes: frozenset[str]) -> bool:
    """Return whether a request may or may not have been executed."""
    if reply is None or not reply.startswith(b"-INDETERMINATE "):
        return reply is None
    is_too_large_for_once = _NOT_STORED in reply
    has_lost_index = any(text in reply for text in _LOST_INDEX)
    return (
        is_too_large_for_once
        or has_lost_index
        or not causes.isdisjoint({FAULTS, MIGRATION, SWAPS, BACKEND_FAULTS})
    )


def may_give_up_early(causes: frozenset[str]) -> bool:
    """Return whether INDETERMINATE may precede the deadline. A node cannot always learn the outcome of a
    write to a backend.
    """
    return not causes.isdisjoint({UPGRADE, BACKEND_FAULTS, FAILED_REQUESTS}) or causes >= {BACKEND, FAULTS}


class Patience(NamedTuple):
    """How long a node must try to learn the outcome of a request."""

    deadline_ns: int = 0
    pop_deadline_ns: int = 0
    hides_outages: bool = False
    """Whether `comity-outage` is `wait`."""

    def objection(self, words: Words, reply: bytes, waited_ns: int, may_block: bool) -> str | None:
        """Return why a node must not have given up on a command with this reply, if it must not."""
        hidden = b"-CLUSTERDOWN", b"-INDETERMINATE no answer", b"-INDETERMINATE external backend"
        if self.hides_outages and reply.startswith(hidden):
            return "although comity-outage is wait"
        if not reply.startswith(b"-INDETERMINATE ") or any(text in reply for text in _LOST_INDEX):
            return None
        if _NOT_STORED in reply and without_once(words) is not words:
            return None
        deadline_ns = self.pop_deadline_ns if may_block else self.deadline_ns
        return "before its deadline" if waited_ns * FASTEST_CLOCK < deadline_ns else None
