"""LCS: the longest common subsequence of two strings."""

from comity.formats.resp import array, mapping
from comity.formats.resp import integer as number
from comity.store.command import READ_ACCESS, TWO_KEYS, command
from comity.store.compat.arguments import integer, syntax_error
from comity.store.compat.replies import bulk
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_COLLECTIONS, WITH_CORRECTED_REPLIES
from comity.store.state.context import CommandContext
from comity.store.values.paged_string import String, as_string

MAX_BYTE_PAIRS = 128 << 20
"""The limit on the product of the two lengths, as in Redis with its default settings."""
MAX_BYTES = 1 << 20
"""The limit on the sum of the two lengths, unless their product is within `OLD_MAX_BYTE_PAIRS`."""
OLD_MAX_BYTE_PAIRS = 4 << 20
"""The limit on the product before format 10."""

PAIRS_PER_VISIT, OLD_PAIRS_PER_VISIT = 1024, 8
"""Comparing this many byte pairs counts as scanning one key, from format 10 on and before it."""

Match = tuple[int, int, int]
"""(last index in the first string, last index in the second, length)."""


def _length_table(left: bytes, right: bytes) -> list[bytes]:
    """Return the table of LCS lengths, with a row for each prefix of `left`. A row's bit is 0 at each byte of
    `right` that makes the LCS longer (Crochemore et al., "A fast and practical bit-vector algorithm for the
    longest common subsequence problem", 2001).
    """
    backwards, size = right[::-1], (len(right) + 7) // 8
    places = {
        byte: int(backwards.translate(b"0" * byte + b"1" + b"0" * (255 - byte)), 2)
        for byte in {*left} & {*right}
    }
    row = ones = (1 << len(right)) - 1
    rows = [row.to_bytes(size, "little")]
    for byte in left:
        matched = row & places.get(byte, 0)
        row = ((row + matched) | (row - matched)) & ones
        rows.append(row.to_bytes(size, "little"))
    return rows


def _matching_runs(left: bytes, right: bytes) -> list[Match]:
    """Backtrack through the table of lengths and return the matching runs, last first."""
    rows = _length_table(left, right)
    at, other = len(left), len(right)
    found: list[Match] = []
    size = 0
    while at and other:
        if left[at - 1] == right[other - 1]:
            size += 1
            at, other = at - 1, other - 1
            continue
        if size:
            found.append((at + size - 1, other + size - 1, size))
            size = 0
        if rows[at][(other - 1) >> 3] >> ((other - 1) & 7) & 1:
            other -= 1
        else:
            at -= 1
    return [*found, (at + size - 1, other + size - 1, size)] if size else found


def _charge(ctx: CommandContext, left: String, right: String) -> None:
    """Count the work of comparing two strings, or raise `LimitError` if they are too long."""
    pairs, size = (len(left) + 1) * (len(right) + 1), len(left) + len(right)
    is_old = ctx.format < WITH_CORRECTED_REPLIES
    if pairs > (OLD_MAX_BYTE_PAIRS if is_old or size > MAX_BYTES else MAX_BYTE_PAIRS):
        raise LimitError(b"ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len")
    ctx.charge_visits(pairs // OLD_PAIRS_PER_VISIT if is_old else pairs // PAIRS_PER_VISIT + size)
    ctx.rows.expect(pairs // PAIRS_PER_VISIT + size)


def lcs(ctx: CommandContext, args: list[bytes]) -> bytes:
    """LCS: find the longest common subsequence of two strings."""
    if ctx.format >= WITH_CORRECTED_REPLIES:
        cells = [ctx.cell(key) for key in args[1:3]]
        if any(cell is not None and as_string(cell[VALUE]) is None for cell in cells):
            raise CommandError(b"ERR The specified keys must contain string values")
    wants_length = wants_places = with_length = False
    min_length = 0
    remaining = iter(args[3:])
    for word in remaining:
        option = word.upper()
        if option == b"LEN":
            wants_length = True
        elif option == b"IDX":
            wants_places = True
        elif option == b"WITHMATCHLEN":
            with_length = True
        elif option == b"MINMATCHLEN" and (given := next(remaining, None)) is not None:
            min_length = max(0, integer(given))
        else:
            raise syntax_error()
    strings = [ctx.get(key) or b"" for key in args[1:3]]
    if wants_length and wants_places:
        raise CommandError(b"ERR If you want both the length and indexes, please just use IDX.")
    _charge(ctx, *strings)
    left, right = map(bytes, strings)
    matches = _matching_runs(left, right)
    length = sum([size for _, _, size in matches])
    if wants_length:
        return number(length)
    if not wants_places:
        return bulk(b"".join(left[end - size + 1 : end + 1] for end, _, size in reversed(matches)))
    shown = []
    for end, other, size in matches:
        if size >= min_length:
            places = [array([number(last - size + 1), number(last)]) for last in (end, other)]
            shown.append(array([*places, number(size)] if with_length else places))
    fields = [(bulk(b"matches"), array(shown)), (bulk(b"len"), number(length))]
    return mapping(fields, ctx.protocol)


COMMANDS = (
    command(
        "LCS key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]",
        -3,
        "readonly unpredictable",
        lcs,
        "string",
        "7.0.0",
        "Find the longest common subsequence of two strings",
        key=TWO_KEYS,
        access=(*READ_ACCESS, *READ_ACCESS),
        complexity="O(N*M), N and M the lengths",
        slow_on="both strings are long",
        min_format=WITH_COLLECTIONS,
    ),
)
