"""All data sets, in the order in which they run."""

from benchmarks.stalls.admin_rows import ADMIN
from benchmarks.stalls.collection_rows import GEO, HASH, LIST, SET, SORTED_SET, STREAM
from benchmarks.stalls.key_rows import KEYS
from benchmarks.stalls.node_rows import CONNECTIONS, PUBSUB
from benchmarks.stalls.search_rows import SEARCH
from benchmarks.stalls.value_rows import BLOOM, HYPERLOGLOG, JSON, REVISIONED_MAP, STRING

DATA_SETS = (
    *(STRING, HASH, LIST, SET, SORTED_SET, GEO, STREAM, HYPERLOGLOG, BLOOM, JSON, REVISIONED_MAP),
    *(SEARCH, KEYS, PUBSUB, CONNECTIONS, ADMIN),
)
