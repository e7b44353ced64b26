"""The SQL with which a flush deletes a page of values; see `node.groups.external.flush_pages`.

It locks the whole space, because it does not know the keys. It chooses the page first, so that other writers
do not wait while the rows are read from the disk.
"""

# ruff: noqa: S608  # Only constants are formatted into the SQL.

from comity.node.groups.external.layout import ALL_VALUES, WATCH_TOKEN_BYTES, WATCHES
from comity.protocols.engine.contract import PLACE_BYTES, end_of
from comity.server.external._postgresql_functions import Routine
from comity.server.external._postgresql_locks import LOCK_SPACE
from comity.store.leaderless.registers import HEADER_BYTES
from comity.store.state.probe_keys import SUFFIX

PAGE_BYTES = 32 << 20
"""A page ends after values of this stored size, because deleting a value visits all its parts."""


def _bytea(value: bytes) -> str:
    return f"decode('{value.hex()}', 'hex')"


_IN_PAGE = "space = %(name)s AND place >= %(start)s AND place < page_end"
_HASHED = f"substr(place, 1, {PLACE_BYTES})"
_WATCHED = f"substr(watch.value, {HEADER_BYTES + WATCH_TOKEN_BYTES + 1})"
"""The start of the watched key's row key. It is empty in a watch from before format 16."""
_IS_DIVIDED = f"substr(value, 1, 1) >= {_bytea(bytes([128]))}"
_IS_PROBE_KEY = f"substr(place, greatest(1, length(place) - {len(SUFFIX) - 1})) = {_bytea(SUFFIX)}"
_DELETE_VALUES = f"""BEGIN
    page_end := coalesce((
        SELECT {_HASHED} FROM (
            SELECT place, row_number() OVER earlier AS at, sum(pg_column_size(value)) OVER earlier AS total
            FROM comity_rows
            WHERE space = %(name)s AND place >= %(start)s AND place < {_bytea(ALL_VALUES.end)}
            WINDOW earlier AS (ORDER BY place ROWS UNBOUNDED PRECEDING) ORDER BY place
        ) AS page WHERE (at > %(most)s OR total > {PAGE_BYTES}) AND {_HASHED} > %(start)s LIMIT 1
    ), {_bytea(ALL_VALUES.end)});
    PERFORM FROM {LOCK_SPACE};
    SELECT fence INTO stored_fence FROM comity_spaces WHERE space = %(name)s FOR UPDATE;
    IF stored_fence <= %(epoch)s AND %(version)s = coalesce(
        (SELECT version FROM comity_rows WHERE space = %(name)s AND place = %(guard)s), 0)
    THEN
        has_left_rows := false;
        IF EXISTS (SELECT FROM comity_rows WHERE {_IN_PAGE}) THEN
            DELETE FROM comity_rows AS watch
            WHERE space = %(name)s AND place >= {_bytea(WATCHES)} AND place < {_bytea(end_of(WATCHES))}
            AND CASE WHEN {_WATCHED} >= %(start)s AND {_WATCHED} < page_end
                THEN {_WATCHED} = (SELECT {_HASHED} FROM comity_rows
                    WHERE space = %(name)s AND place >= {_WATCHED} AND place < page_end
                    ORDER BY place LIMIT 1)
                ELSE length({_WATCHED}) = 0 END;
            DELETE FROM comity_rows WHERE {_IN_PAGE} AND NOT ({_IS_DIVIDED} OR {_IS_PROBE_KEY});
            has_left_rows := EXISTS (SELECT FROM comity_rows WHERE {_IN_PAGE});
        END IF;
    END IF;
END"""
_RESULTS = {"stored_fence": "bigint", "page_end": "bytea", "has_left_rows": "boolean"}
DELETE_VALUES = Routine("delete_values", _DELETE_VALUES, _RESULTS, is_block=True).inline()
"""Its statements. `has_left_rows` is NULL if the fence or the guard has stopped them."""
