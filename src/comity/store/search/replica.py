"""The interface of search for a shard's state machine: its commands, and the upkeep of its indexes."""

from comity.store.search import activation, deletion, shard_search
from comity.store.search.activation import CONFIGURE
from comity.store.search.transaction_cost import indexing_visits
from comity.store.search.upkeep import Upkeep

__all__ = ["CONFIGURE", "READS", "WRITES", "Upkeep", "indexing_visits"]

WRITES = (*activation.COMMANDS, *deletion.COMMANDS)
READS = (*shard_search.COMMANDS,)
