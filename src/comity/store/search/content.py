"""The fields that FT.SEARCH returns of one document."""

from __future__ import annotations

from collections.abc import Callable

from comity.store.search.query import Returned, Search
from comity.store.search.sources import source_of
from comity.store.state.index_definition import Definition
from comity.store.values.value import Value


def content_of(
    definition: Definition,
    search: Search,
    value: Value,
    now_ms: int,
    charge: Callable[[int, int], None] | None = None,
) -> list[tuple[bytes, bytes | None]]:
    """Return the names and values of RETURN, or else of the whole document. None stands for JSON's null.

    Distances are left out. Raise `CommandError` if the paths of RETURN visit too much of the document.
    `charge` receives the visits and the bytes of each item as it is produced, and may raise.
    """
    if not search.has_content:
        return []
    source = source_of(definition, value, now_ms)
    wanted = search.returned
    if wanted is None:  # As in Redis, the sort field precedes the document.
        wanted = (Returned(search.sort_by, search.sort_by),) if search.sort_by else ()
    identifiers = {field.name: field.identifier for field in definition.fields}
    content: dict[bytes, bytes | None] = {}
    for item in wanted:
        if item.source not in search.distance_names:
            visits, size = source.visits, 0
            for found in source.returned(identifiers.get(item.source, item.source), search.dialect):
                content[item.name], size = found, len(item.name) + len(found or b"")
            if charge is not None:
                charge(1 + source.visits - visits, size)
    if search.returned is None:
        if charge is not None:
            charge(len(value.trees[0]), value.rows.content_bytes)
        content.update(pair for pair in source.whole(search.dialect) if pair[0] not in search.distance_names)
    if definition.score_field:  # Redis never returns it under its own name.
        content.pop(definition.score_field, None)
    return list(content.items())
