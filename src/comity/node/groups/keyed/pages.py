"""Pages of the keys of a leaderless keyspace: reading one from a replica, and merging those of several."""

from collections.abc import Callable, Collection

from comity.node.runtime.messages.core import ListedKey, PageReply, PageRequest
from comity.replica.walks import PAUSE
from comity.store.compat.cursors import bucket_start
from comity.store.compat.glob import matcher
from comity.store.leaderless.keyed_store import CLIENT, KeyedStore
from comity.store.state.probe_keys import is_probe_key

PAGE_RECORDS = 2000
"""The number of stored records after which a page is full."""
PAGE_KEY_BYTES = 1 << 20
"""The size of the listed keys at which a page is full."""
PAGE_RECORD_BYTES = 32 << 20
"""The size of the examined records at which a page is full."""
END_POSITION = 0
"""The position that stands for the end of the keys, like the cursor 0 in a reply to SCAN."""

Describe = Callable[[int, bytes, bytes], ListedKey]
"""A function that builds a page entry from a key's hash, the key, and its stored record."""


def read_page(cells: KeyedStore, request: PageRequest, describe: Describe) -> PageReply:
    """Return a page of the matching keys from `request.position` on, including tombstones.

    A page ends only between cursor buckets, which are the ranges of key hashes that a SCAN cursor can tell
    apart. Raises `CommandError` for a bad pattern.
    """
    matches, limit = matcher(request.pattern), max(min(request.count, PAGE_RECORDS), 1)
    keys: list[ListedKey] = []
    key_bytes = cell_bytes = 0
    last = bucket_start(request.position)
    for visited, (place, name, cell) in enumerate(cells.peek_with_pauses(request.position)):
        full = visited >= limit or key_bytes >= PAGE_KEY_BYTES or cell_bytes >= PAGE_RECORD_BYTES
        if (full or name == PAUSE) and bucket_start(place) != last:
            return PageReply(request.incarnation, request.number, keys, bucket_start(place))
        last, cell_bytes = bucket_start(place), cell_bytes + len(cell)
        if name[:1] == CLIENT and matches(name[1:]):
            keys.append(describe(place, name[1:], cell))
            key_bytes += len(name)
    return PageReply(request.incarnation, request.number, keys, END_POSITION)


def merge_pages(pages: Collection[PageReply], now_ms: int | None) -> tuple[list[ListedKey], int]:
    """Merge the replicas' pages, and return the live keys and the position of the next page.

    The result covers only the hash range that all pages cover. A key is live if its newest version is neither
    deleted nor expired. If `now_ms` is None, any value on any replica counts, since it may be a sibling.
    """
    following = min(
        [page.following for page in pages if page.following != END_POSITION], default=END_POSITION
    )
    newest: dict[bytes, ListedKey] = {}
    for page in pages:
        for entry in page.keys:
            if is_probe_key(entry.key) or (now_ms is None and not entry.type_name):
                continue
            known = newest.get(entry.key)
            if (following == END_POSITION or entry.place < following) and (
                not known or entry.version > known.version
            ):
                newest[entry.key] = entry
    live = [
        entry for entry in newest.values() if entry.type_name and not 0 < entry.expires_ms <= (now_ms or 0)
    ]
    return sorted(live, key=lambda entry: entry.place), following
