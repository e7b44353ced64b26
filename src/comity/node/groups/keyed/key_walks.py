"""KEYS, SCAN, DBSIZE and RANDOMKEY as paged iterations over the keys of a leaderless keyspace."""

from comity.formats import resp
from comity.node.clients.request import ClientRequest
from comity.node.groups.keyed.pages import END_POSITION, PAGE_RECORDS
from comity.node.runtime.messages.core import ListedKey, PageReply
from comity.store.commands.keys import scan_options
from comity.store.compat.cursors import Cursor
from comity.store.compat.glob import matcher
from comity.store.leaderless.scan import GOLDEN_RATIO_STEP, HASH_SPACE_SIZE, MAX_REPLY_BYTES

RANDOMKEY_PAGE_RECORDS = 16
ANY_STORED = b"comity-stored"
"""The TYPE with which a flush scans: keys of all types, even those whose newest sibling is gone."""


class KeyWalk:
    """The progress of one KEYS, SCAN, DBSIZE or RANDOMKEY command through the keys, in hash order.

    The constructor raises `CommandError` for invalid arguments.
    """

    def __init__(self, request: ClientRequest, number: int, order: int | None = None) -> None:
        self._cursor, self._order = Cursor(0, is_short=True), order
        self.client_request = request
        self.name = request.info.name
        self.position = 0
        """The key hash at which the next page starts."""
        self.records_per_page = PAGE_RECORDS
        """The number of stored records that each replica examines for one page."""
        self.pattern, self.type_name = b"*", b""
        self.includes_expired = False
        self.page_request_id = 0
        """The request ID of the page being collected, or 0 between pages."""
        self.epoch = 0
        """The epoch of the replica set (view) from which the current page is collected."""
        self.pages: dict[int, PageReply] = {}
        """The replicas' replies for the page being collected, by node."""
        self.last_progress_ns = request.arrived_ns
        """The time at which the command arrived or last completed a page."""
        self.deadline_ns = request.arrived_ns
        """The time at which the listing next needs attention: to request a page, retry or time out."""
        self.catch_up_request_id = 0
        """In a gossip keyspace, the ID of the read that waits for this replica to catch up with the client's
        session, or 0.
        """
        self._encoded_keys: list[bytes] = []
        self._key_count = self._bytes = 0
        self._may_wrap_around = False
        """Whether RANDOMKEY, which starts at a random hash, may still continue from the first key."""
        self._scan_count = 0
        """The part of SCAN's COUNT that the pages so far have not used up."""
        self._parse(request.commands[0], number)

    def _parse(self, args: list[bytes], number: int) -> None:
        if self.name == "keys":
            self.pattern = args[1]
        elif self.name == "scan":
            options = scan_options(args, True, self._order)
            self._cursor = options.cursor
            self.position, self.records_per_page = options.cursor.position, min(options.count, PAGE_RECORDS)
            self.pattern, self.type_name = options.pattern, options.type_name
            if self.type_name == ANY_STORED:
                self.type_name, self.includes_expired = b"", True
            self._scan_count = options.count
        elif self.name == "randomkey":
            self.position, self.records_per_page, self._may_wrap_around = (
                number * GOLDEN_RATIO_STEP % HASH_SPACE_SIZE,
                RANDOMKEY_PAGE_RECORDS,
                True,
            )
        matcher(self.pattern)

    def on_page(self, keys: list[ListedKey], following: int) -> bytes | None:
        """Add a page of keys, merged from the replicas' pages, to the result. `following` is the hash at
        which the next page starts. Return the command's reply, or None if more pages are needed.
        """
        self.position = following
        if self.name == "dbsize":
            self._key_count += len(keys)
            return resp.integer(self._key_count) if following == END_POSITION else None
        if self.name == "randomkey":
            return self._random_key_reply(keys, following)
        found = [resp.bulk(entry.key) for entry in keys if self.type_name in (b"", entry.type_name)]
        self._encoded_keys += found
        self._bytes += sum(map(len, found))
        if self.name == "scan":
            self._scan_count -= self.records_per_page
            if following != END_POSITION and self._scan_count > 0 and self._bytes < MAX_REPLY_BYTES // 2:
                return None
            return resp.array(
                [resp.bulk(self._cursor.encode_next(following)), resp.array(self._encoded_keys)]
            )
        if self._bytes > MAX_REPLY_BYTES:
            return resp.error(f"ERR the reply would exceed {MAX_REPLY_BYTES} bytes; use SCAN")
        return resp.array(self._encoded_keys) if following == END_POSITION else None

    def _random_key_reply(self, keys: list[ListedKey], following: int) -> bytes | None:
        if keys:
            return resp.bulk(keys[0].key)
        self.records_per_page = min(2 * self.records_per_page, PAGE_RECORDS)
        if following == END_POSITION:
            if not self._may_wrap_around:
                return resp.null(self.client_request.protocol)
            self._may_wrap_around = False
        return None
