"""Reads rows without their clients' data, for work that needs only types, TTLs or versions.

A driver may offer `read_headers` and `scan_headers` for that. They count only if its own class defines them,
because a driver that wraps or extends another may change the values in its `read` and `scan`.
"""

from collections.abc import Callable, Sequence

from comity.protocols.engine.contract import Engine, Range, Row, Space
from comity.store.leaderless.registers import KINDS_WITH_FIELD_TTLS, PREVIEW_BYTES, may_have_field_ttls


def index_scanner(engine: Engine) -> Callable[..., list[tuple[bytes, bytes]] | None] | None:
    """Return the driver's unbound method that finds keys with TTLs, if it has one; see `indexed_expiry`."""
    return vars(type(engine)).get("_scan_index")


def read_versions(engine: Engine, space: Space, places: Sequence[bytes]) -> list[Row]:
    """Like `Engine.read`, but the values may be empty."""
    if read := vars(type(engine)).get("read_headers"):
        return list(read(engine, space, places, 0))
    return engine.read(space, places)


def scan_headers(engine: Engine, space: Space, keys: Range, limit: int) -> list[Row]:
    """Like `Engine.scan`, but a value may end after the part that tells its type and TTLs."""
    if not (scan := vars(type(engine)).get("scan_headers")):
        return engine.scan(space, *keys, limit)
    if "read_headers" not in vars(type(engine)):  # A driver for 0.5 may rely on `whole` not being empty.
        return list(scan(engine, space, keys, limit, PREVIEW_BYTES, sorted(KINDS_WITH_FIELD_TTLS)))
    rows: list[Row] = list(scan(engine, space, keys, limit, PREVIEW_BYTES, ()))
    if not (places := [row.place for row in rows if may_have_field_ttls(row.value or b"")]):
        return rows
    whole = {row.place: row for row in engine.read(space, places[: engine.abilities.keys_at_once])}
    end = places[len(whole)] if len(whole) < len(places) else keys.end
    rows = [whole.get(row.place, row) for row in rows if row.place < end]
    # A key may have been deleted in between, and an empty page would mean the end of the range.
    return [row for row in rows if row.value is not None] or engine.scan(space, *keys, limit)
