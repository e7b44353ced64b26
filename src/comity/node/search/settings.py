"""What CONFIG and INFO show of search, under the names of Redis 8."""

from collections.abc import Mapping
from types import MappingProxyType

from comity.keyspaces.indexes import all_indexes
from comity.node.search.runner import Runner
from comity.store.search.limits import MAX_RESULTS
from comity.store.search.query_terms import MIN_AFFIX_BYTES
from comity.store.search.search_syntax import DEFAULT_DIALECT, NO_TIMEOUT

SEARCH_SETTINGS: Mapping[str, str] = MappingProxyType(
    {
        "search-default-dialect": str(DEFAULT_DIALECT),
        "search-enable-unstable-features": "no",
        "search-max-search-results": str(MAX_RESULTS),
        "search-min-prefix": str(MIN_AFFIX_BYTES),
        "search-on-timeout": "fail",
        "search-timeout": str(NO_TIMEOUT),
    }
)
"""Each of these settings has only one supported value."""


def search_fields(runner: Runner) -> dict[str, object]:
    """Return the section of INFO. Like the counts of keys, the sizes are those of this node's replicas."""
    replicas = runner.router.log_replicas()
    local = [index for each in replicas for index in each.machine.context.search_indexes.values()]
    fields = {
        "number_of_indexes": sum(1 for _ in all_indexes(runner.scopes.activation.metadata.catalogue)),
        "number_of_active_indexes_indexing": len(
            {index.definition.number for index in local if not index.is_complete}
        ),
        "total_num_docs_in_indexes": sum(len(index.documents) for index in local),
        "used_memory_indexes": sum(index.weight for index in local),
        "total_active_queries": runner.search_count,
        "minimal_term_prefix": SEARCH_SETTINGS["search-min-prefix"],
        "query_timeout_ms": SEARCH_SETTINGS["search-timeout"],
        "timeout_policy": SEARCH_SETTINGS["search-on-timeout"],
        "max_search_results": SEARCH_SETTINGS["search-max-search-results"],
    }
    return {f"search_{name}": value for name, value in fields.items()}
