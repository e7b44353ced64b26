"""The reply to FT.INFO. Its names and shapes are those of Redis, from which libraries rebuild a schema."""

from collections.abc import Sequence

from comity.formats.resp import array, bulk, double, integer, mapping
from comity.store.search.pages import Counts, State
from comity.store.state.index_definition import Definition, Field, VectorSpace
from comity.units import MIB

MAX_UNFINISHED_PROGRESS = 0.99
"""Progress is an estimate, and clients take 1 to mean that indexing has finished."""

_HNSW_OPTIONS = {b"M": 16, b"ef_construction": 200, b"ef_runtime": 10}
"""The options of a graph that Redis reports, with its defaults."""

_FIGURES = b"""num_docs max_doc_id num_terms num_records inverted_sz_mb vector_index_sz_mb
total_inverted_index_blocks offset_vectors_sz_mb doc_table_size_mb sortable_values_size_mb key_table_size_mb
tag_overhead_sz_mb text_overhead_sz_mb total_index_memory_sz_mb geoshapes_sz_mb records_per_doc_avg
bytes_per_record_avg offsets_per_term_avg offset_bits_per_record_avg hash_indexing_failures
total_indexing_time indexing percent_indexed number_of_uses cleaning"""
"""In Redis's order, because node-redis 4 reads them by position. Those of Redis's own structures are 0."""
_FLAGS = b"CASESENSITIVE SORTABLE UNF NOSTEM NOINDEX WITHSUFFIXTRIE INDEXEMPTY INDEXMISSING".split()
"""In Redis's order."""

Pairs = list[tuple[bytes, bytes]]
"""Names, with encoded values."""


def info_reply(
    definition: Definition, counts: Sequence[Counts], protocol: int, aliases: Sequence[bytes] = ()
) -> bytes:
    """Return the reply for an index whose shards have these counts."""
    is_indexing = any(shard.state is not State.READY for shard in counts)
    progress = 1.0
    if is_indexing:
        done = sum(1.0 if shard.state is State.READY else shard.progress for shard in counts)
        progress = min(round(done / len(counts), 4), MAX_UNFINISHED_PROGRESS)
    failures = sum(shard.failures for shard in counts)
    failed_key = min((shard.failed_key for shard in counts if shard.failed_key is not None), default=b"N/A")
    errors = [
        (b"indexing failures", integer(failures)),
        (b"last indexing error", bulk(b"A value does not fit its field or a limit" if failures else b"N/A")),
        (b"last indexing error key", bulk(failed_key)),
        (b"background indexing status", bulk(b"OK")),
    ]
    total_bytes = sum(shard.total_bytes for shard in counts)
    vector_bytes = sum(shard.vector_bytes for shard in counts)
    documents, records = sum(shard.documents for shard in counts), sum(shard.records for shard in counts)
    figures = dict.fromkeys(_FIGURES.split(), integer(0)) | {
        b"num_docs": integer(documents),
        b"num_records": integer(records),
        b"inverted_sz_mb": double((total_bytes - vector_bytes) / MIB, protocol),
        b"vector_index_sz_mb": double(vector_bytes / MIB, protocol),
        b"total_index_memory_sz_mb": double(total_bytes / MIB, protocol),
        b"records_per_doc_avg": double(records / max(1, documents), protocol),
        b"hash_indexing_failures": integer(failures),
        b"indexing": integer(int(is_indexing)),
        b"percent_indexed": double(progress, protocol),
    }
    pairs = [
        (b"index_name", bulk(definition.name)),
        (b"index_options", array([])),
        (b"index_definition", _encoded(_key_selection(definition, protocol), protocol)),
        (b"attributes", array([_attribute(definition, field, protocol) for field in definition.fields])),
        *figures.items(),
        (b"Index Errors", _encoded(errors, protocol)),
        (b"analysis", bulk(definition.analysis.encode())),
        (b"aliases", _strings(aliases)),
        (b"create_arguments", _strings(definition.arguments)),
    ]
    if b"STOPWORDS" in map(bytes.upper, definition.arguments):
        pairs.append((b"stopwords_list", _strings(definition.stop_words)))
    if definition.idle_seconds is not None:
        pairs.append((b"temporary_seconds", integer(definition.idle_seconds)))
    return _encoded(pairs, protocol)


def _key_selection(definition: Definition, protocol: int) -> Pairs:
    return [
        (b"key_type", bulk(definition.on.encode())),
        (b"prefixes", _strings(definition.prefixes)),
        *(
            []
            if definition.language == "english"
            else [(b"default_language", bulk(definition.language.encode()))]
        ),
        (b"default_score", double(definition.score, protocol)),
        *([(b"score_field", bulk(definition.score_field))] if definition.score_field else []),
        *([] if definition.analysis == "redis" else [(b"indexes_all", bulk(b"false"))]),
    ]


def _attribute(definition: Definition, field: Field, protocol: int) -> bytes:
    pairs = [
        (b"identifier", bulk(field.identifier)),
        (b"attribute", bulk(field.name)),
        (b"type", bulk(field.kind.encode())),
    ]
    if field.kind == "TEXT":
        pairs.append((b"WEIGHT", double(field.weight, protocol)))
    elif field.kind == "TAG":
        pairs.append((b"SEPARATOR", bulk(field.separator)))
    elif field.vectors is not None:
        pairs += _vector_options(field.vectors)
    flags = [
        flag
        for flag, is_set in (
            (b"CASESENSITIVE", field.is_case_sensitive),
            (b"SORTABLE", field.is_sortable),
            (b"NOINDEX", not field.is_searchable),
            (b"INDEXEMPTY", field.indexes_empty),
            (b"INDEXMISSING", field.indexes_missing),
        )
        if is_set
    ]
    flags += field.reported_flags
    if definition.analysis == "redis":
        if field.is_sortable and not field.sorts_in_lower_case:
            flags.append(b"UNF")
        flags = [flag for flag in _FLAGS if flag in flags]
    if protocol == 2:
        return array([*(part for name, value in pairs for part in (bulk(name), value)), *map(bulk, flags)])
    return _encoded([*pairs, (b"flags", _strings(flags))], protocol)


def _vector_options(space: VectorSpace) -> Pairs:
    pairs = [
        (b"algorithm", bulk(space.algorithm.encode())),
        (b"data_type", bulk(space.element.encode())),
        (b"dim", integer(space.dimensions)),
        (b"distance_metric", bulk(space.metric.encode())),
    ]
    if space.algorithm == "HNSW":
        given = dict(zip(map(bytes.upper, space.options[::2]), space.options[1::2], strict=True))
        pairs += [
            (name, integer(int(given.get(name.upper(), usual)))) for name, usual in _HNSW_OPTIONS.items()
        ]
    return pairs


def _strings(words: Sequence[bytes]) -> bytes:
    return array(list(map(bulk, words)))


def _encoded(pairs: Pairs, protocol: int) -> bytes:
    return mapping([(bulk(name), value) for name, value in pairs], protocol)
