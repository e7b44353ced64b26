"""The fields that FT.SEARCH returns of one document."""

from collections.abc import Callable

from comity.store.search.query import Returned, Search
from comity.store.search.sources import DIALECT_WITH_ALL_MATCHES, json_as_text, source_of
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
    bare_names = _bare_names(definition, search)
    content: dict[bytes, bytes | None] = {}
    for item in wanted:
        if item.source not in search.distance_names:
            visits, size = source.visits, 0
            identifier = identifiers.get(item.source, item.source)
            bare = _bare(source.select(identifier)) if item.source in bare_names else None
            for found in source.returned(identifier, search.dialect) if bare is None else [bare]:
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


def _bare_names(definition: Definition, search: Search) -> set[bytes]:
    """Return the fields whose only value Redis shows without an array, because it takes the sort value."""
    if definition.analysis != "redis" or definition.on != "JSON" or search.dialect < DIALECT_WITH_ALL_MATCHES:
        return set()
    return {field.name for field in definition.fields if field.is_sortable}


def _bare(selected: list[object]) -> bytes | None:
    match selected:
        case [bool(flag)]:
            return b"true" if flag else b"false"
        case [str() | int() | float() as only]:
            return json_as_text(only)
        case _:
            return None
