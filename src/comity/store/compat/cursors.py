"""The cursors of SCAN, HSCAN, SSCAN and ZSCAN.

Keys and elements are ordered by a 64-bit hash, and a *position* is such a hash. A *short cursor* is the top
46 bits of a position, so it is exact as a double and in the 14 digits with which Lua prints a number. Hashes
that share these bits form a *bucket*, and a page ends only between buckets.

A group without a log hashes keys differently, so a position means nothing once keys have changed their mode.
From format 17 on, the cursor of a SCAN that covers such a group therefore has an *order*, and an iteration
starts again if its cursor has another one. To fit into 14 digits, such a cursor keeps only the top 38 bits of
its position. If it would then not advance, it keeps 46 and is longer, but still exact as a double.

In a log entry before format 9, a cursor is the whole position.
"""

from typing import NamedTuple

from comity.store.errors import CommandError
from comity.store.old_formats import WITH_CURSOR_ORDERS

SHORT_CURSOR_BITS = 46
BUCKET_BITS = 64 - SHORT_CURSOR_BITS
"""The number of low bits of a position that a short cursor omits."""
COARSE_CURSOR_BITS = 38
COARSE_BITS = 64 - COARSE_CURSOR_BITS
ORDERS = 100
MAX_POSITION = (1 << 64) - 1
MAX_DIGITS = 20
"""The number of decimal digits of the highest position."""


class Cursor(NamedTuple):
    """A parsed cursor."""

    position: int
    is_short: bool
    """Whether the reply has a short cursor."""
    order: int = 0

    def rounded(self, position: int) -> int:
        """Return the position at which the next page starts, if this one could end at `position`."""
        coarse = position >> COARSE_BITS << COARSE_BITS
        return coarse if self.order and coarse > self.position else position

    def encode_next(self, position: int) -> bytes:
        """Return the cursor for a reply whose next page starts at `position`, which is 0 at the end."""
        if not (self.order and position):
            return b"%d" % (position >> BUCKET_BITS if self.is_short else position)
        coarse, rest = divmod(self.rounded(position), 1 << COARSE_BITS)
        if rest:
            return b"%d" % (self.order + 1 << SHORT_CURSOR_BITS | position >> BUCKET_BITS)
        return b"%d" % (1 << SHORT_CURSOR_BITS | self.order << COARSE_CURSOR_BITS | coarse)


def scan_order(cluster_format: int, mode_changes: int | None = None) -> int | None:
    """Return the order of a SCAN, or None in a format without orders. Pass `Catalogue.mode_changes` if it
    covers a group without a log.
    """
    if cluster_format < WITH_CURSOR_ORDERS:
        return None
    return 0 if mode_changes is None else 1 + mode_changes % ORDERS


def parse_cursor(text: bytes, is_short: bool, order: int | None = None) -> Cursor:
    """Parse a cursor like C's strtoul: a sign is allowed, and an empty string is 0. SCAN passes its `order`.

    A number that is too large for a short cursor is a position, so an iteration can outlast the upgrade.
    """
    digits = text[1:] if text[:1] in (b"+", b"-") else text
    if text and not (digits.isdigit() and len(digits) <= MAX_DIGITS and int(digits) <= MAX_POSITION):
        raise CommandError(b"ERR invalid cursor")
    number = int(text or b"0") & MAX_POSITION
    if not is_short or text == position_argument(number):
        return Cursor(number, is_short=False)
    high, low = divmod(number, 1 << SHORT_CURSOR_BITS)
    if order is None or high > ORDERS + 1:
        return Cursor(number if high else low << BUCKET_BITS, True, order or 0)
    if high == 1:
        given_order, coarse = divmod(low, 1 << COARSE_CURSOR_BITS)
        position = coarse << COARSE_BITS
    else:
        given_order, position = max(high - 1, 0), low << BUCKET_BITS
    return Cursor(position if given_order == order else 0, True, order)


def position_argument(position: int) -> bytes:
    """Return a cursor argument that every release reads as `position`, and answers with a position.

    A node sends it to the shards of a SCAN, because they may learn of the upgrade before or after the node.
    """
    return b"+%0*d" % (MAX_DIGITS, position)


def bucket_start(position: int) -> int:
    """Return the first position of the bucket that contains `position`."""
    return position >> BUCKET_BITS << BUCKET_BITS
