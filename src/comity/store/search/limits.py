"""The limits of index definitions, documents and queries."""

MAX_FIELDS = 1024
MAX_PREFIXES = 128
"""Each change of the catalogue finds the shards of every prefix again, on the event loop."""
MAX_STOP_WORDS = 1024
MAX_DIMENSIONS = 32_768
MAX_DEFINITION_BYTES = 128 << 10
"""The total length of the arguments of FT.CREATE."""

MAX_INDEXED_BYTES = 4 << 20
"""The texts, tags and numbers that one index takes from one document. Like the next five limits, it decides
which documents are in the trees, and so is part of the cluster format. Searches read the others themselves.
"""
MAX_FIELD_VALUES = 100_000
"""The JSON values, or the separated tags, in one field of a document."""
MAX_PATH_VISITS = 1_000_000
"""The nodes of one JSON document that all paths of an index, or of RETURN, may visit together."""
MAX_DOCUMENT_TERMS = 200_000
"""The distinct tags, words and numbers that one index takes from one document."""
MAX_DOCUMENT_KEY_BYTES = 32 << 20
"""The length of a document's key times the number of those terms, each of which is stored with the key."""
MAX_TERM_BYTES = 256 << 10
"""The length of one tag or word. An inner node of a B-tree may hold hundreds of copies."""
MAX_DOCUMENT_STEMMED_BYTES = 1 << 20
"""The distinct words that one index stems in one document. Like the next, it is in the cluster format."""
MAX_STEMMED_WORD_BYTES = 128
"""A longer word is its own stem."""

MAX_READ_BYTES, MAX_READ_VALUES = 32 << 20, 2_000_000
"""These replace `MAX_INDEXED_BYTES`, `MAX_DOCUMENT_STEMMED_BYTES` and `MAX_FIELD_VALUES` when a search reads
an oversized document. They also decide what FT.DROPINDEX DD deletes, and so are part of the cluster format.
"""

MAX_QUERY_BYTES = 1 << 20
"""The length of a query, including the parameters that it uses as words and tags."""
MAX_QUERY_TOKENS = 32_768
"""The words, numbers, operators and stray punctuation marks in a query."""
MAX_QUERY_TERMS = 16_384
"""The tags, words and ranges in a query. A word counts once for each field in which it is searched."""
MAX_SCORED_TERMS = 32_768
"""The existing words and tags that a ranked query stands for. A word counts up to twice for each field."""
MAX_QUERY_DEPTH = 64
"""The depth of a parsed query, in which a run of the same operator is one level."""
MAX_QUERY_NESTING = 1024
"""The parentheses and operators that are open at one point of a query."""
MAX_QUERY_STEMMED_BYTES = 4 << 10
"""The distinct words that a query stems, which a node does on its event loop."""
MAX_QUERY_PATTERNS = 128
"""The fuzzy words, and the wildcards with `?` or an inner `*`."""
MAX_PATTERN_BYTES = 128
"""The length of one of those."""
MAX_VECTOR_RANGES = 16
MAX_OPTIONS = 128
MAX_RETURNED = 1024
MAX_RETURNED_PATH_BYTES = 32 << 10
"""The total length of the JSON paths in RETURN, which a node parses on its event loop."""
MAX_RESULTS = 10_000
"""The results in one reply, and the neighbors that KNN keeps."""
MAX_OFFSET = 100_000
"""Each shard names this many hits to the node that merges them on its event loop."""
