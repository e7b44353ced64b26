"""What search indexes and their results read of a hash."""

from comity.store.types.elements import member_key, members_of
from comity.store.types.small_order import inserted
from comity.store.values.field_ttl import deadline_of, unexpired_fields
from comity.store.values.value import Value


def field_value(value: Value, name: bytes, now_ms: int) -> bytes | None:
    """Return the value of a field, or None if it is missing or has expired by `now_ms`."""
    place = member_key(name)
    found: bytes | None = value.trees[0].get(place)
    return None if found is None or 0 < deadline_of(value, place) <= now_ms else found


def all_fields(value: Value, now_ms: int) -> list[tuple[bytes, bytes]]:
    """Return the unexpired fields with their values, in the order of HGETALL."""
    spans = inserted(value, unexpired_fields(value, now_ms))
    return [pair for keys, values in spans for pair in zip(members_of(keys), values, strict=True)]
