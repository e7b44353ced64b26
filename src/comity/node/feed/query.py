"""The arguments of COMITY.CHANGES, and the feed that they name in the catalogue."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from comity.formats import phrases
from comity.formats.keyspace_names import is_database_keyspace, key_prefix, keyspace_of_group, label_of
from comity.keyspaces import databases, feeds
from comity.keyspaces.catalogue import DEFAULT, Catalogue, Feed
from comity.node.dispatch.local import printable
from comity.node.feed.cursors import MAX_CURSOR_BYTES, Cursor, parse_cursor
from comity.placement import Shards
from comity.store.compat.arguments import integer, syntax_error
from comity.store.errors import CommandError
from comity.store.feed.records import NO_DIGEST, Page

NAME = b"COMITY.CHANGES"
NOW, BEGINNING = b"$", b"0"
SCOPE = b"SCOPE"
"""In place of a cursor, asks where the keys are whose changes the feed has."""
DEFAULT_COUNT, MAX_COUNT = 1000, 100_000
MAX_DATABASE_DIGITS = 9
ABANDONED = "the cursor is from a history that the cluster has abandoned, as by returning to a disk snapshot"


def bad_cursor(reason: str) -> CommandError:
    """Return the error for a cursor that cannot continue without a gap."""
    return CommandError(
        f"BADCURSOR {reason}{phrases.CURSOR_ADVICE} with the cursor $ and then read the keys".encode()
    )


def _error(text: str) -> CommandError:
    return CommandError(f"ERR {text}".encode(errors="surrogateescape"))


@dataclass(slots=True)
class Query:
    """A parsed command."""

    keyspace: bytes
    """A keyspace's name or a database's number."""
    start: bytes
    cursor: Cursor | None
    """None if `start` is `NOW`, `BEGINNING` or `SCOPE`."""
    prefix: bytes = b""
    count: int = DEFAULT_COUNT
    block_ms: int | None = None
    """How long to wait for an event: 0 for no limit, and None for not at all."""

    def keyspace_name(self, catalogue: Catalogue) -> str:
        """Return the name of the keyspace, which may not exist."""
        if self.keyspace.isdigit() and len(self.keyspace) <= MAX_DATABASE_DIGITS:
            return databases.keyspace_of(catalogue, int(self.keyspace))
        return self.keyspace.decode(errors="surrogateescape")


def parse_query(args: list[bytes]) -> Query:
    """Parse COMITY.CHANGES keyspace cursor [PREFIX prefix] [COUNT n] [BLOCK ms]. Raises `CommandError`."""
    if not len(args) % 2:
        raise syntax_error()
    cursor = parse_cursor(args[2]) if len(args[2]) <= MAX_CURSOR_BYTES else None
    query = Query(args[1], SCOPE if args[2].upper() == SCOPE else args[2], cursor)
    for word, value in zip(args[3::2], args[4::2], strict=True):
        option = word.upper()
        if option == b"PREFIX":
            query.prefix = value
        elif option == b"COUNT":
            query.count = min(integer(value), MAX_COUNT)
        elif option == b"BLOCK":
            query.block_ms = integer(value)
        else:
            raise syntax_error()
    if query.count < 1:
        raise _error("COUNT must be at least 1")
    if (query.block_ms or 0) < 0:
        raise _error("timeout is negative")
    if query.cursor is None and query.start not in (NOW, BEGINNING, SCOPE):
        raise bad_cursor("the cursor is malformed")
    return query


@dataclass(slots=True)
class FeedView:
    """A keyspace's feed in one version of the catalogue."""

    feed: Feed
    shards: Shards
    foreign_names: frozenset[bytes]
    """The keyspaces whose keys are left out. A group of `default` may hold them until it is cleaned up."""

    def is_retired(self, number: int) -> bool:
        """Return whether a group of the feed has handed its keys over, and records no more."""
        return number not in self.shards.groups

    def is_foreign(self, key: bytes | None) -> bool:
        """Return whether an event's key belongs to one of `foreign_names`."""
        return key is not None and b":" in key and key.partition(b":")[0] in self.foreign_names

    def has_foreign_events(self, results: Iterable[Page | bytes]) -> bool:
        """Return whether any event of these pages is left out. Only a catalogue that is newer than the event
        can decide that, because the other keyspace may have been dropped before it.
        """
        pages = [page for page in results if isinstance(page, Page)]
        return any(
            self.is_foreign(event.key) for page in pages for each in page.entries for event in each.events
        )

    def reaches_handover(self, results: Mapping[int, Page | bytes]) -> bool:
        """Return whether one of these pages, by group ID, ends a retired group. Only a current catalogue may
        lead a cursor on from there, because the servers may have abandoned that migration.
        """
        return any(
            isinstance(page, Page) and page.is_at_end and self.is_retired(number)
            for number, page in results.items()
        )

    def shard_map_of(self, number: int) -> Shards:
        """Return a shard map that has a group of the feed."""
        maps = [self.shards, *(handover.shards for handover in self.feed.handovers)]
        return next(shards for shards in maps if number in shards.groups)


def find_feed(catalogue: Catalogue, name: str, query: Query) -> FeedView | None:
    """Return a keyspace's feed, or None if it is turned on but has not begun. Raise `CommandError` if it is
    off, or if the query's cursor does not belong to it.
    """
    feed, shards = (catalogue.feeds or {}).get(name), feeds.shards_of(catalogue, name)
    if feed is None or shards is None:
        if query.cursor is not None:
            raise bad_cursor("the cursor's feed was turned off, or its keyspace was dropped or swapped")
        if name in feeds.switched_on(catalogue):
            return None
        if shards is None and not is_database_keyspace(name):
            raise _error(f"there is no keyspace '{printable(query.keyspace)}'; see KEYSPACE LIST")
        label, setting = label_of(name, databases.database_of(catalogue, name)), feeds.setting_name(name)
        raise _error(f"the change feed of {label} is off; turn it on with CONFIG SET {setting} yes")
    if query.cursor is not None and query.cursor.epoch != feed.epoch:
        raise bad_cursor(
            "the cursor is from another keyspace or cluster, or from before a restore, a SWAPDB, the "
            "creation of a keyspace or a pause of the feed"
        )
    if query.cursor is not None and not query.cursor.leads_to(feed, shards):
        raise bad_cursor("the cursor is too old, or from an abandoned history: its shards no longer exist")
    if query.cursor is not None and not query.cursor.descends_from(feed):
        raise bad_cursor(ABANDONED)
    own = key_prefix(name)
    if not (own.startswith(query.prefix) or query.prefix.startswith(own)):
        raise _error(f"PREFIX applies to whole keys, so here it must begin with '{printable(own)}'")
    foreign = feeds.named_keyspaces(catalogue) if name == DEFAULT else ()
    return FeedView(feed, shards, frozenset(map(str.encode, foreign)))


def objection_to(cursor: Cursor, pages: Mapping[int, Page]) -> str:
    """Return why a cursor cannot continue with the pages that were read at it, by group ID, or ""."""
    for number, page in pages.items():
        if page.is_lost and page.start_digest == NO_DIGEST:
            return "the cursor is too old: changes after it are no longer retained"
        if page.is_lost or not cursor.agrees_with(number, page.start_digest):
            return ABANDONED
    return ""


def other_prefixes(catalogue: Catalogue, name: str, query: Query, local_groups: Iterable[str]) -> list[bytes]:
    """Return the prefixes of the named keyspaces that take keys of the query out of the keyspace `name`.

    Raise `CommandError` if they take them all, because the reader would wait for ever.
    """
    if key_prefix(name) or databases.database_of(catalogue, name):
        return []
    # A group that only the node's configuration defines is not in the catalogue.
    names = feeds.named_keyspaces(catalogue).union(map(keyspace_of_group, local_groups))
    prefixes = sorted(filter(None, map(key_prefix, names)))
    if owner := next(filter(query.prefix.startswith, prefixes), None):
        raise _error(
            f"the keys with this PREFIX are in the keyspace '{printable(owner[:-1])}'; read its feed"
        )
    return [prefix for prefix in prefixes if prefix.startswith(query.prefix)]
