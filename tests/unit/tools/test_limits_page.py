"""The limits that the manual states are those of the code."""

import re
from functools import reduce
from importlib import import_module
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[3] / "docs"
UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "million": 1_000_000, "": 1}
REPLICATED = "store.limits:ReplicatedLimits."
BOUNDS = "node.runtime.config:NodeLimits."
SEARCH = "store.search.limits:"

# The start of a table row, and the constants that it states in that order. A name without a module is in the
# module of the one before.
LIMITS = {
    "Value, or any": "store.limits:MAX_STRING_BYTES",
    "Request |": BOUNDS + "request_bytes",
    "Size of a transaction": BOUNDS + "transaction_bytes",
    "Commands in a transaction": BOUNDS + "transaction_commands",
    "Arguments in a request": BOUNDS + "request_arguments",
    "Watched keys": BOUNDS + "watched_keys",
    "Subscriptions": "node.commands.pubsub.handlers:MAX_SUBSCRIPTIONS",
    "Elements that one command": "store.limits:MAX_ELEMENTS",
    "Bytes of those": REPLICATED + "written_bytes",
    "Value in a `paxos`": "store.leaderless.registers:MAX_REGISTER_BYTES",
    "String or element in": "store.crdt.cell:MAX_LATTICE_BYTES",
    "Collection in a": "store.crdt.elements:MAX_COLLECTION_BYTES",
    "JSON document": "store.types.json.documents:MAX_BYTES MAX_VALUES MAX_DEPTH "
    "store.types.json.rendering:MAX_RESULT_BYTES",
    "JSON path": "store.types.json.paths:MAX_PATH_BYTES store.types.json.path_syntax:MAX_NESTING "
    "store.types.json.selectors:MAX_MATCHES FREE_VISITS VISITS_PER_BYTE MAX_VISITS",
    "Regular expression": "store.types.json.regex_syntax:MAX_CHARACTERS MAX_NESTING MAX_SIZE "
    "MAX_FOLDED_LETTERS",
    "String that such": "store.types.json.regexes:MAX_STEPS",
    "Two strings of": "store.commands.lcs:MAX_BYTES MAX_BYTE_PAIRS",
    "Glob pattern": "store.compat.glob:MAX_PATTERN_BYTES",
    "Glob pattern, channel name": "node.commands.pubsub.handlers:MAX_CHANNEL_BYTES",
    "Glob pattern, channel name, floating-point": "store.types.elements:MAX_DIGITS",
    "Glob pattern, channel name, floating-point number, or new": "store.leaderless.semantics:MAX_KEY_BYTES",
    "Key that a glob": "store.compat.glob:MAX_COMPARISONS",
    "Reply made of": REPLICATED + "answer_bytes",
    "Reply that spans": BOUNDS + "connection_output_bytes",
    "Keys and elements scanned": REPLICATED + "visited_per_request",
    "Values built": REPLICATED + "written_bytes",
    "Replies of a transaction": REPLICATED + "answer_bytes",
    "Source of a script": "node.txn.lua.cache:MAX_SCRIPT_BYTES",
    "Result of a script": "store.scripts.lua:MAX_RESULT_BYTES MAX_RESULT_DEPTH",
    "`struct` format": "store.scripts.lua_libs:MAX_FORMAT_BYTES",
    "Memory per script": "store.scripts.lua:LONG_SCRIPT_LIMITS.memory_bytes",
    "Reply of one `redis.call`": "store.scripts.lua:LONG_SCRIPT_LIMITS.reply_bytes",
    "Function libraries": "node.commands.functions:MAX_LIBRARIES MAX_TOTAL_CODE_BYTES",
    "Keyspaces": "keyspaces.catalogue:MAX_KEYSPACES MAX_GROUPS keyspaces.creation:MAX_SHARDS",
    "ACL users": "node.commands.users:MAX_USERS security.users:MAX_RULES "
    "node.commands.users:MAX_TOTAL_RULE_BYTES",
    "Loading a function": "store.scripts.lua:LOAD_TIMEOUT_MS LIBRARY_BYTES LIBRARIES_BYTES",
    "Client name": "node.commands.connection:MAX_NAME_BYTES",
    "`CLIENT TRACKING`": "node.commands.caching:MAX_PREFIXES",
    "`CONFIG GET`": "node.commands.config:MAX_PATTERNS",
    "`COMMAND INFO`": "store.introspection.command_info:MAX_NAMES",
    "`CLUSTER COUNTKEYSINSLOT`": "node.commands.cluster:MAX_SCANNED_KEYS",
    "Size of a filter": "store.types.bloom_filters.header:MAX_FILTER_BYTES "
    "store.types.bloom_filters.scalable:MAX_LEADERLESS_BYTES",
    "Expansion": "store.types.bloom_filters.header:MAX_EXPANSION",
    "One command": "store.types.bloom_filters.commands:MAX_ITEMS MAX_ITEM_BYTES "
    "store.types.bloom_filters.scalable:MAX_PROBES",
    "Indexes": "keyspaces.indexes:MAX_INDEXES MAX_TOTAL_PREFIXES MAX_ALIASES MAX_TOTAL_BYTES",
    "`FT.CREATE`": SEARCH + "MAX_DEFINITION_BYTES MAX_FIELDS MAX_PREFIXES MAX_STOP_WORDS MAX_DIMENSIONS",
    "Query": SEARCH + "MAX_QUERY_BYTES MAX_QUERY_TOKENS MAX_QUERY_TERMS MAX_VECTOR_RANGES",
    "Stemming": SEARCH + "MAX_DOCUMENT_STEMMED_BYTES MAX_QUERY_STEMMED_BYTES MAX_STEMMED_WORD_BYTES",
    "Fuzzy words": SEARCH + "MAX_QUERY_PATTERNS MAX_PATTERN_BYTES",
    "`$weight`": "store.search.text.operands:MAX_WEIGHT",
    "Nesting": SEARCH + "MAX_QUERY_NESTING MAX_QUERY_DEPTH",
    "Results": SEARCH + "MAX_RESULTS MAX_OFFSET MAX_RETURNED MAX_RETURNED_PATH_BYTES",
    "`FT.AGGREGATE` | 1": SEARCH + "MAX_OPTIONS store.search.aggregation.syntax:MAX_REDUCERS MAX_SORT_KEYS "
    "store.search.aggregation.reducers:MAX_SAMPLE store.search.aggregation.loading:MAX_WHOLE_FIELDS "
    "store.search.aggregation.stages:MAX_GROUPS_PER_ROW",
    "Expressions of one": "store.search.aggregation.syntax:MAX_EXPRESSION_BYTES "
    "store.search.expressions.syntax:MAX_TOKENS MAX_NESTING store.search.expressions.dates:MAX_FORMAT_BYTES "
    "store.search.expressions.values:MAX_EVALUATED_BYTES store.search.expressions.dates:MAX_PARSED_FORMATS",
    "Memory of aggregations": "store.search.aggregation.budget:MAX_HELD_BYTES",
    "Cursors": "node.search.cursors:MAX_CURSORS",
    "Ranking": SEARCH + "MAX_SCORED_TERMS store.search.ranking.frequencies:MAX_FIELD_WEIGHT",
    "Indexed from": SEARCH + "MAX_INDEXED_BYTES MAX_DOCUMENT_TERMS MAX_TERM_BYTES MAX_FIELD_VALUES "
    "MAX_PATH_VISITS MAX_DOCUMENT_KEY_BYTES",
}


def constants(names):
    module = None
    for name in names.split():
        path, _, attributes = name.rpartition(":")
        module = import_module(f"comity.{path}") if path else module
        yield reduce(attribute_or_default, attributes.split("."), module)


def attribute_or_default(owner, name):
    return getattr(owner() if isinstance(owner, type) else owner, name)


def stated_figures(start):
    pages = [(DOCS / page).read_text() for page in ("reference/limits.md", "developing/scripts.md")]
    row = next(line for line in "\n".join(pages).splitlines() if line.startswith(f"| {start}"))
    figures = re.findall(r"(\d+(?:,\d{3})*) ?(KiB|MiB|million|)", row.split("|")[2])
    return [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in figures]


@pytest.mark.parametrize("row", LIMITS)
def test_row_states_the_constants_of_the_code(row):
    figures = iter(stated_figures(row))
    expected = list(constants(LIMITS[row]))
    assert [value for value in expected if value in figures] == expected  # `in` consumes the figures before.
