"""The interface of search for a shard's state machine: its commands, and the upkeep of its indexes."""

from contextlib import suppress

import msgspec

from comity.store.search import activation, deletion, shard_search
from comity.store.search.activation import CONFIGURE
from comity.store.search.aggregation import shard_rows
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
    "stemmer_problem",
]

WRITES = (*activation.COMMANDS, *deletion.COMMANDS)
READS = (*shard_search.COMMANDS, *shard_rows.COMMANDS)


def indexes_read_by(args: list[bytes]) -> list[int]:
    """Return the number of the index if a command is one of `READS`, all of which start with a scope."""
    if any(args[0].upper() == each.name for each in READS):
        with suppress(msgspec.MsgspecError):  # The command reports that.
            return [msgspec.msgpack.decode(args[1], type=shard_search.Scope).number]
    return []
