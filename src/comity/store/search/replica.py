"""The interface of search for a shard's state machine: its commands, and the upkeep of its indexes."""

from contextlib import suppress

import msgspec

from comity.store.search import activation, deletion, shard_search, snapshots
from comity.store.search.activation import CONFIGURE
from comity.store.search.aggregation import shard_rows
from comity.store.search.ranking.frequencies import text_weights
from comity.store.search.sources import TooMuchWork
from comity.store.search.text.snowball import stemmer_problem
from comity.store.search.transaction_cost import indexing_visits
from comity.store.search.upkeep import SharedAnalysis, Upkeep

__all__ = [
    "CONFIGURE",
    "READS",
    "WRITES",
    "SharedAnalysis",
    "TooMuchWork",
    "Upkeep",
    "indexes_read_by",
    "indexing_visits",
    "snapshot_read_by",
    "stemmer_problem",
    "text_weights",
]

WRITES = (*activation.COMMANDS, *deletion.COMMANDS)
READS = (*shard_search.COMMANDS, *shard_rows.COMMANDS, *snapshots.COMMANDS)


def indexes_read_by(args: list[bytes]) -> list[int]:
    """Return the number of the index if a command is one of `READS`."""
    return [scope.number] if (scope := _scope_in(args)) else []


def snapshot_read_by(args: list[bytes]) -> bytes:
    """Return the name of the snapshot that a command reads, or empty bytes."""
    return scope.reading.snapshot if (scope := _scope_in(args)) and scope.reading else b""


def _scope_in(args: list[bytes]) -> shard_search.Scope | None:
    if any(args[0].upper() == each.name for each in READS):
        with suppress(msgspec.MsgspecError):  # The command reports that.
            return msgspec.msgpack.decode(args[1], type=shard_search.Scope)
    return None
