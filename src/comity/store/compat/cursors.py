"""The cursors of SCAN, HSCAN, SSCAN and ZSCAN.

Keys and elements are ordered by a 64-bit hash, and a *position* is such a hash. A *short cursor* is the top
46 bits of a position, so it is exact as a double and in the 14 digits with which Lua prints a number. Hashes
that share these bits form a *bucket*, and a page ends only between buckets.

Until cluster format 9 is active, a cursor is the whole position, as earlier releases expect.
"""

from __future__ import annotations

from typing import NamedTuple

from comity.store.errors import CommandError

SHORT_CURSOR_BITS = 46
BUCKET_BITS = 64 - SHORT_CURSOR_BITS
"""The number of low bits of a position that a short cursor omits."""
MAX_POSITION = (1 << 64) - 1
MAX_DIGITS = 20
"""The number of decimal digits of the highest position."""


class Cursor(NamedTuple):
    """A parsed cursor."""

    position: int
    is_short: bool
    """Whether the reply has a short cursor."""

    def encode_next(self, position: int) -> bytes:
        """Return the cursor for a reply whose next page starts at `position`, which is 0 at the end."""
        return b"%d" % (position >> BUCKET_BITS if self.is_short else position)


def parse_cursor(text: bytes, is_short: bool) -> Cursor:
    """Parse a cursor like C's strtoul: a sign is allowed, and an empty string is 0.

    A number that is too large for a short cursor is a position, so an iteration can outlast the upgrade.
    """
    digits = text[1:] if text[:1] in (b"+", b"-") else text
    if text and not (digits.isdigit() and len(digits) <= MAX_DIGITS and int(digits) <= MAX_POSITION):
        raise CommandError(b"ERR invalid cursor")
    number = int(text or b"0") & MAX_POSITION
    if not is_short or text == position_argument(number):
        return Cursor(number, is_short=False)
    return Cursor(number if number >> SHORT_CURSOR_BITS else number << BUCKET_BITS, is_short=True)


def position_argument(position: int) -> bytes:
    """Return a cursor argument that every release reads as `position`, and answers with a position.

    A node sends it to the shards of a SCAN, because they may learn of the upgrade before or after the node.
    """
    return b"+%0*d" % (MAX_DIGITS, position)


def bucket_start(position: int) -> int:
    """Return the first position of the bucket that contains `position`."""
    return position >> BUCKET_BITS << BUCKET_BITS
