"""The work that a transaction's writes cause in the search indexes. Only format 11 limits it.

Replicas index a transaction after they have applied it, when it can no longer be rejected. So the work is
estimated in advance, from the lengths of the indexed fields. The estimate decides whether a logged
transaction runs, so it depends only on replicated state, and its constants are part of the cluster format.
"""

from contextlib import suppress
from typing import Any

import msgspec

from comity.store.errors import CommandError
from comity.store.search.extraction import covers
from comity.store.search.sources import source_of
from comity.store.search.upkeep import BYTES_PER_VISIT, DOCUMENT_VISITS, PATH_VISITS_PER_VISIT, TERM_VISITS
from comity.store.state.index_definition import Definition
from comity.store.values.value import Value

VISITS_PER_TEXT_BYTE = 2
"""This suits the worst case, a text of short and distinct words."""
STEMMING_FACTOR = 2
MAX_TERM_VISITS = 2_000_000
"""The most that the terms of one document count, because `MAX_DOCUMENT_TERMS` limits their number."""


def indexing_visits(definition: Definition, key: bytes, value: bytes | Value | None) -> int:
    """Return the work of adding a value to an index, or of removing it."""
    if not isinstance(value, Value) or not covers(definition, key, value):
        return 0
    source, term_visits = source_of(definition, value, 0), 0
    with suppress(CommandError, msgspec.DecodeError):  # Indexing gives up at the same point.
        if definition.score_field:
            source.select(definition.score_field)
        for field in definition.fields:
            selected = source.select(field.identifier)
            if field.kind != "VECTOR" and field.is_searchable and term_visits < MAX_TERM_VISITS:
                term_visits += _term_visits(selected) * (STEMMING_FACTOR if definition.stems(field) else 1)
    term_visits += term_visits * (len(key) // BYTES_PER_VISIT) // TERM_VISITS  # Each term repeats the key.
    read_bytes = value.rows.content_bytes if definition.on == "JSON" else source.selected_bytes
    reading = len(definition.fields) + read_bytes // BYTES_PER_VISIT + source.visits // PATH_VISITS_PER_VISIT
    return DOCUMENT_VISITS + reading + min(term_visits, MAX_TERM_VISITS)


def _term_visits(selected: list[Any]) -> int:
    if len(selected) == 1 and isinstance(selected[0], list):
        selected = selected[0]
    lengths = [len(each) for each in selected if isinstance(each, bytes | str)]
    return TERM_VISITS * len(selected) + VISITS_PER_TEXT_BYTE * sum(lengths)
