"""The rows of a group in an external backend. The first byte of a row's key is its area.

    d                        the description, from format 13 on; see `keyspaces.backends.descriptions`
    i  xxh3_64(key)          a WATCH of a missing key; deleting the key deletes this row. Its data is a
                             token, and from format 16 on also `k` + xxh3_64 of the key's row. The counters of
                             `restore_check` are here too, under random keys
    j  xxh3_64 + client ID   the stored replies of a CLIENT ONCE client
    k  xxh3_64 + key         a key's value, in the form of `store.leaderless.registers`
    m  xxh3_64 + key         a key that has changed during a migration
    n  xxh3_64 + client ID   a client whose row has changed during a migration
    o                        the receipts of recent commits; see `protocols.engine.receipts`
    p                        written only to find out whether writes work
    q                        from format 13 on, a request for a pause; see `protocols.engine.fairness`
    r  collection + number   a B-tree node of a large collection, in the form of `store.values.rows`
    t  xxh3_64 + key         exists while the key's value has such nodes

Areas `i`, `j`, `n`, `o`, `r` and `t` are used from cluster format 12 on. Every change to a collection
rewrites its key's row, so the version of that row stands for the whole collection.
"""

from xxhash import xxh3_64_digest

from comity.protocols.engine.contract import MARKS, VALUES, Range, end_of
from comity.store.engines.layout import collection_rows_range, row_key

WATCHES, CLIENTS, CLIENT_MARKS, NODES, DIVIDED = b"i", b"j", b"n", b"r", b"t"
MARK_AREAS = {VALUES: MARKS, CLIENTS: CLIENT_MARKS}
"""The areas that a migration copies, each with the area that marks its changed rows."""

ALL_VALUES = Range(VALUES, end_of(VALUES))
ALL_MARKS = Range(MARKS, end_of(CLIENT_MARKS))
BOOKKEEPING = Range(WATCHES, end_of(CLIENTS))
"""The rows that expire without being a client's key. They begin with the header of a string."""
WATCH_TOKEN_BYTES = 8


def watch_place(key: bytes) -> bytes:
    """Return the key of the row that records a WATCH of `key`."""
    return WATCHES + xxh3_64_digest(key)


def node_place(number: int) -> bytes:
    """Return the key of the row with a B-tree node."""
    return row_key(NODES, number)


def nodes_of(collection_id: int) -> Range:
    """Return the range of a collection's B-tree nodes."""
    return Range(*collection_rows_range(NODES, collection_id))
