"""Commands on the entries of a stream."""

from functools import lru_cache, partial
from typing import NamedTuple

from comity.formats.resp import OK, array
from comity.formats.resp import integer as count_of
from comity.store.command import ALL_KEYS, METADATA_ACCESS, ONE_KEY, READ_ACCESS, UPDATE_ACCESS, command
from comity.store.compat.arguments import (
    INTEGER_MIN,
    NO_SUCH_KEY,
    arity_error,
    integer,
    integer_at_least,
    syntax_error,
)
from comity.store.compat.replies import ZERO, bulk
from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_COLLECTIONS, WITH_CORRECTED_REPLIES, WITH_REDIS_8_COMMANDS
from comity.store.script_forms import REMOVAL
from comity.store.state.context import CommandContext
from comity.store.types.blocking import parse_timeout_ms
from comity.store.types.elements import TOO_LONG, removal_visits
from comity.store.types.streams import drafts
from comity.store.types.streams.read_options import block_option
from comity.store.types.streams.references import ACKED, DELREF, POLICIES, trim_with_policy
from comity.store.types.streams.state import (
    LAST_ID,
    MAX_ID_PART,
    ZERO_ID,
    StreamMetadata,
    entries_between,
    entries_reply,
    format_id,
    in_whole_nodes,
    metadata_of,
    next_id,
    pack,
    parse_id,
    parse_id_number,
    parse_id_part,
    parse_id_range,
    stream,
)
from comity.store.values.tree import Tree
from comity.store.values.value import STREAM, Value

UNBALANCED = b"ERR Unbalanced '%b' list of streams: for each stream key an ID or %b must be specified."
ID_TOO_SMALL = b"ERR The ID specified in XADD is equal or smaller than the target stream top item"
IDS_EXHAUSTED = b"ERR The stream has exhausted the last possible ID, unable to add more items"

_make_metadata = partial(tuple.__new__, StreamMetadata)
"""Builds a `StreamMetadata` from a tuple of all its fields, without its constructor, which is Python code."""


class _Trim(NamedTuple):
    """The parsed trimming options of XADD or XTRIM."""

    length: int = -1
    """The MAXLEN threshold, or -1 if there is none."""
    min_id: bytes = ZERO_ID
    """The MINID threshold: entries with lower IDs are removed."""
    approximate: bool = False
    """Whether trimming is approximate (`~`). It then removes only whole nodes of `NODE_ENTRIES`, unless it
    empties the stream or has the policy DELREF or ACKED.
    """
    limit: int = -1
    """The maximum number of entries to remove (LIMIT), or -1 for no limit."""


_NO_TRIM = _Trim()


def _parse_trim_options(args: list[bytes], at: int) -> tuple[_Trim, int]:
    """Parse the trimming options at index `at`, and return them with the index that follows."""
    by_length = args[at].upper() == b"MAXLEN"
    at += 1
    about = at < len(args) and args[at] == b"~"
    if at < len(args) and args[at] in (b"~", b"="):
        at += 1
    if at >= len(args):
        raise syntax_error()
    if by_length:
        trim = _Trim(integer(args[at]), approximate=about)
        if trim.length < 0:
            raise CommandError(b"ERR The MAXLEN argument must be >= 0.")
    else:
        trim = _Trim(min_id=parse_id(args[at]), approximate=about)
    at += 1
    if at < len(args) and args[at].upper() == b"LIMIT":
        if not about:
            raise CommandError(b"ERR syntax error, LIMIT cannot be used without the special ~ option")
        if at + 1 == len(args):
            raise syntax_error()
        limit = integer_at_least(args[at + 1], b"ERR The LIMIT argument must be >= 0.")
        trim = trim._replace(limit=limit or -1)
        at += 2
    return trim, at


@lru_cache(maxsize=64)
def approximate_trim(length: bytes) -> _Trim:
    """Parse the usual trimming options, `MAXLEN ~ length`. An application repeats a few lengths."""
    return _parse_trim_options([b"MAXLEN", b"~", length], 0)[0]


def _is_policy(ctx: CommandContext, word: bytes) -> bool:
    return word.upper() in POLICIES and ctx.format >= WITH_REDIS_8_COMMANDS


def _excess_entries(tree: Tree, trim: _Trim, added: int, *, whole_nodes: bool = True) -> int:
    """Return how many entries to trim from a stream that has had `added` entries in total."""
    max_length, min_id, approximate, limit = trim
    length = len(tree)
    gone = length - max_length if max_length >= 0 else tree.rank(min_id)
    if limit >= 0:
        gone = min(gone, limit)
    return in_whole_nodes(gone, length, added) if approximate and whole_nodes else max(gone, 0)


def _trim_entries(ctx: CommandContext, value: Value, trim: _Trim, policy: bytes, added: int) -> int:
    """Trim a stream that has had `added` entries in total, and return the number removed."""
    tree = value.trees[0]
    if policy and policy in (DELREF, ACKED):
        gone = _excess_entries(tree, trim, added, whole_nodes=False)
        end = len(tree) if trim.length >= 0 else tree.rank(trim.min_id)
        gone, examined = trim_with_policy(value, policy, gone, end)
        # The caller has checked the limit before changing anything.
        ctx.scanned_count += removal_visits(ctx, examined)
        return gone
    gone = _excess_entries(tree, trim, added)
    if gone:
        value.trim(gone, len(tree))
    return gone


def _requested_id(text: bytes) -> int | None:
    """Parse XADD's ID argument as one number. Return None for `milliseconds-*`, which is parsed later."""
    if text.endswith(b"-*"):
        return None
    number = parse_id_number(text)
    if not number:
        raise CommandError(b"ERR The ID specified in XADD must be greater than 0-0")
    return number


def _next_id_in_millisecond(text: bytes, last: int) -> int:
    """Return the ID that `milliseconds-*` asks for, or one that is not above `last` if there is none."""
    milliseconds = parse_id_part(text[:-2])
    if milliseconds != last >> 64:
        return milliseconds << 64
    return min(last + 1, last | MAX_ID_PART)


def xadd(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XADD: add an entry to a stream."""
    if args[2] == b"*" and len(args) % 2:
        return _add_entry(ctx, args[1], b"*", args[3:], _NO_TRIM)
    if args[3] == b"~" and args[2] == b"MAXLEN" and len(args) > 6 and not len(args) % 2 and args[5] < b"A":
        # The last test accepts `*` and IDs, but no further option.
        return _add_entry(ctx, args[1], args[5], args[6:], approximate_trim(args[4]))
    at, creates, trim, policy = 2, True, _NO_TRIM, b""
    while at < len(args) and args[at] != b"*":
        option = args[at].upper()
        if option == b"NOMKSTREAM":
            creates = False
            at += 1
        elif option in (b"MAXLEN", b"MINID"):
            trim, at = _parse_trim_options(args, at)
        elif not policy and _is_policy(ctx, option):
            policy = option
            ctx.charge_visits(0)
            at += 1
        else:
            break
    fields = args[at + 1 :]
    if not fields or len(fields) % 2:
        raise arity_error(args[0])
    if not creates:
        if args[at] != b"*":
            _requested_id(args[at])  # An invalid ID is an error even if the stream is missing.
        if ctx.value(args[1], STREAM) is None:
            return ctx.null
    return _add_entry(ctx, args[1], args[at], fields, trim, policy=policy)


def _add_entry(
    ctx: CommandContext, key: bytes, id_text: bytes, fields: list[bytes], trim: _Trim, *, policy: bytes = b""
) -> bytes:
    """Append an entry with the ID that `id_text` asks for, trim the stream, and return XADD's reply."""
    number = None if id_text == b"*" else _requested_id(id_text)
    value = ctx.for_update(key, STREAM)
    last_place, deleted, added, groups, numbers = metadata_of(value)
    added += 1
    last = int.from_bytes(last_place)
    if id_text == b"*":
        number = ctx.now_ms << 64
        if number <= last and last_place != LAST_ID:
            number = last + 1
    elif number is None:
        number = _next_id_in_millisecond(id_text, last)
    if number <= last:
        raise CommandError(IDS_EXHAUSTED if last_place == LAST_ID else ID_TOO_SMALL)
    place = number.to_bytes(16)
    value.trees[0].append(place, pack(fields))
    value.metadata = _make_metadata((place, deleted, added, groups, numbers))
    if trim is not _NO_TRIM:
        _trim_entries(ctx, value, trim, policy, added)
    ctx.save(key, value)
    if ctx.blocked_keys:
        ctx.signal_ready(key)
    text = b"%d-%d" % (number >> 64, number & MAX_ID_PART)
    return b"$%d\r\n%b\r\n" % (len(text), text)


def xtrim(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XTRIM: remove the oldest entries of a stream."""
    if len(args) == 5 and args[2] == b"MAXLEN" and args[3] == b"~":
        trim, policy = approximate_trim(args[4]), b""
    else:
        trim, policy = _parse_xtrim_options(ctx, args)
    value = ctx.value(args[1], STREAM)
    if value is None:
        return ZERO
    added = metadata_of(value).added
    if not policy and not _excess_entries(value.trees[0], trim, added):
        return ZERO
    value = value.writable()
    gone = _trim_entries(ctx, value, trim, policy, added)
    if gone:
        ctx.save(args[1], value)
    return count_of(gone)


def _parse_xtrim_options(ctx: CommandContext, args: list[bytes]) -> tuple[_Trim, bytes]:
    """Return XTRIM's trimming options, and its policy for references (empty if it names none)."""
    policy, at = (args[2].upper(), 3) if _is_policy(ctx, args[2]) else (b"", 2)
    if args[at].upper() not in (b"MAXLEN", b"MINID"):
        raise syntax_error()
    trim, at = _parse_trim_options(args, at)
    if at < len(args) and not policy and _is_policy(ctx, args[at]):
        policy, at = args[at].upper(), at + 1
    if policy:
        ctx.charge_visits(0)
    if at < len(args):
        raise syntax_error()
    return trim, policy


def xdel(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XDEL: remove entries of a stream."""
    if ctx.value(args[1], STREAM) is None:
        return ZERO
    places = [parse_id(text) for text in args[2:]]
    value = ctx.for_update(args[1], STREAM)
    gone = [place for place in places if value.trees[0].remove(place)]
    if gone:
        metadata = metadata_of(value)
        value.metadata = metadata._replace(deleted=max(metadata.deleted, *gone))
        ctx.save(args[1], value)
    return count_of(len(gone))


def xsetid(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XSETID: set the last ID of a stream."""
    last = parse_id(args[2])
    added, deleted = -1, b""
    for at in range(3, len(args), 2):
        option = args[at].upper()
        if at + 1 == len(args) or option not in (b"ENTRIESADDED", b"MAXDELETEDID"):
            raise syntax_error()
        if option == b"ENTRIESADDED":
            added = integer(args[at + 1])
            if added < 0:
                raise CommandError(b"ERR entries_added must be positive")
        else:
            deleted = parse_id(args[at + 1])
            if deleted > last:
                raise CommandError(
                    b"ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id"
                )
    found = stream(ctx, args[1])
    if found is None:
        raise CommandError(NO_SUCH_KEY)
    tree, metadata = found
    if last < metadata.deleted:
        raise CommandError(b"ERR The ID specified in XSETID is smaller than current max_deleted_entry_id")
    if len(tree):
        if last < tree.at(len(tree) - 1)[0]:
            raise CommandError(b"ERR The ID specified in XSETID is smaller than the target stream top item")
        if 0 <= added < len(tree):
            raise CommandError(
                b"ERR The entries_added specified in XSETID is smaller than the target stream length"
            )
    if deleted == ZERO_ID and ctx.format >= WITH_CORRECTED_REPLIES:
        deleted = metadata.deleted
    value = ctx.for_update(args[1], STREAM)
    value.metadata = StreamMetadata(
        last,
        deleted or metadata.deleted,
        added if added >= 0 else metadata.added,
        metadata.groups,
        metadata.numbers,
    )
    ctx.save_unwatched(args[1], value)
    return OK


def xlen(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XLEN: count the entries of a stream."""
    found = stream(ctx, args[1])
    return ZERO if found is None else count_of(len(found[0]))


def _range(ctx: CommandContext, args: list[bytes], reverse: bool = False) -> bytes:
    """XRANGE and XREVRANGE: return the entries between two IDs."""
    first, last = parse_id_range(args[3], args[2]) if reverse else parse_id_range(args[2], args[3])
    count = -1
    for at in range(4, len(args), 2):
        if args[at].upper() != b"COUNT" or at + 1 == len(args):
            raise syntax_error()
        count = max(0, integer(args[at + 1]))
    found = stream(ctx, args[1])
    if found is None:
        return b"*0\r\n"
    return (
        entries_reply(entries_between(ctx, found[0], first, last, count, reverse), ctx)
        if count
        else ctx.null_array
    )


class ReadArguments(NamedTuple):
    """The parsed arguments that XREAD and XREADGROUP share."""

    limit: int
    """The maximum number of entries per stream (COUNT), or -1 for no limit."""
    keys: list[bytes]
    ids: list[bytes]
    no_ack: bool = False
    min_idle_ms: int | None = None
    """The argument of CLAIM, or None without that option."""


def _parse_min_idle_ms(name: bytes, text: bytes) -> int:
    if name == b"xread":
        raise CommandError(b"ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.")
    idle_ms = integer_at_least(text, b"ERR min-idle-time is not an integer or out of range", INTEGER_MIN)
    if idle_ms < 0:
        raise CommandError(b"ERR min-idle-time must be a positive integer")
    return idle_ms


def parse_read_arguments(ctx: CommandContext, args: list[bytes], at: int) -> ReadArguments:
    """Parse the arguments of XREAD or XREADGROUP from index `at` on."""
    count, no_ack, min_idle_ms = -1, False, None
    name = args[0].lower()
    while at < len(args):
        option = args[at].upper()
        at += 1
        if option == b"STREAMS" and at < len(args):
            rest = args[at:]
            if len(rest) % 2:
                wanted = b"'>'" if name == b"xreadgroup" else b"'$'"
                raise CommandError(UNBALANCED % (name, wanted))
            half = len(rest) // 2
            return ReadArguments(count, rest[:half], rest[half:], no_ack, min_idle_ms)
        if option == b"COUNT" and at < len(args):
            count = max(0, integer(args[at])) or -1
            at += 1
        elif option == b"NOACK" and name == b"xreadgroup":
            no_ack = True
        elif option == b"CLAIM" and at < len(args) and ctx.format >= WITH_REDIS_8_COMMANDS:
            min_idle_ms = _parse_min_idle_ms(name, args[at])
            at += 1
        elif option == b"BLOCK" and at < len(args):
            parse_timeout_ms(args[at])
            at += 1
        elif option == b"GROUP" and name == b"xread":
            raise CommandError(
                b"ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead."
            )
        else:
            raise syntax_error()
    raise syntax_error()


def streams_reply(ctx: CommandContext, found: list[tuple[bytes, bytes]]) -> bytes:
    """Encode (key, encoded entries) pairs as the reply of XREAD or XREADGROUP, which is null if there are
    none.
    """
    if not found:
        return ctx.null_array
    if ctx.protocol == 3:
        return b"%%%d\r\n" % len(found) + b"".join(bulk(key) + held for key, held in found)
    return array([array([bulk(key), held]) for key, held in found])


def xread(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XREAD: read the entries after the given IDs from streams."""
    wanted = parse_read_arguments(ctx, args, 1)
    after = []
    for key, text in zip(wanted.keys, wanted.ids, strict=True):
        stream(ctx, key)  # Raises WRONGTYPE for another type.
        after.append(text if text in (b"$", b"+") else parse_id(text))
    found, room = [], ctx.limits.answer_bytes
    for key, place in zip(wanted.keys, after, strict=True):
        held = stream(ctx, key)
        if held is None or place in (b"$", LAST_ID):
            continue
        if place == b"+":
            news = entries_between(ctx, held[0], ZERO_ID, LAST_ID, 1, reverse=True)
        else:
            news = entries_between(ctx, held[0], next_id(place), LAST_ID, wanted.limit)
        if news:
            found.append((key, entries_reply(news, ctx)))
            room -= len(found[-1][1])
            if room < 0:
                raise LimitError(TOO_LONG % ctx.limits.answer_bytes)
    return streams_reply(ctx, found)


def last_ids(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.LASTID: return each stream's last ID, with which the node resolves `$` before it blocks."""
    held = [stream(ctx, key) for key in args[1:]]
    return array([bulk(format_id(ZERO_ID if each is None else each[1].last)) for each in held])


# fmt: off
_LOOKUP_COMPLEXITY = "O(log N) in the length of the stream"
_RANGE_COMPLEXITY = "O(log N + M), M the entries listed"
COMMANDS = (
    command(
        "XADD key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [{MAXLEN|MINID} [=|~] threshold [LIMIT count]] id "
        "{field value}...", -5, "write denyoom fast", xadd, "stream", "5.0.0", "Add an entry to a stream",
        key=ONE_KEY, access=UPDATE_ACCESS, complexity=_LOOKUP_COMPLEXITY, tips="nondeterministic_output",
        min_format=WITH_COLLECTIONS, script=drafts.XADD,
    ),
    command(
        "XTRIM key {MAXLEN|MINID} [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]", -4, "write removes",
        xtrim, "stream", "5.0.0", "Remove the oldest entries of a stream", key=ONE_KEY, access=("RW delete",),
        complexity="O(N) in the entries removed", tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
        script=drafts.XTRIM,
    ),
    command(
        "XDEL key id...", -3, "write fast removes", xdel, "stream", "5.0.0", "Remove entries of a stream",
        key=ONE_KEY, access=("RW delete",), complexity=_LOOKUP_COMPLEXITY, min_format=WITH_COLLECTIONS,
        script=REMOVAL,
    ),
    command(
        "XSETID key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]", -3,
        "write denyoom fast", xsetid, "stream", "5.0.0", "Set the last ID of a stream", key=ONE_KEY,
        access=("RW update",), min_format=WITH_COLLECTIONS,
    ),
    command(
        "XLEN key", 2, "readonly fast", xlen, "stream", "5.0.0", "Count the entries of a stream", key=ONE_KEY,
        access=METADATA_ACCESS, min_format=WITH_COLLECTIONS,
    ),
    command(
        "XRANGE key start end [COUNT count]", -4, "readonly", _range, "stream", "5.0.0",
        "Return the entries between two IDs", key=ONE_KEY, access=READ_ACCESS, complexity=_RANGE_COMPLEXITY,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "XREVRANGE key end start [COUNT count]", -4, "readonly", partial(_range, reverse=True), "stream",
        "5.0.0", "Return the entries between two IDs, in reverse order", key=ONE_KEY, access=READ_ACCESS,
        complexity=_RANGE_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "COMITY.LASTID key...", -2, "readonly fast", last_ids, "stream", "7.0.0",
        "Return the last ID of each stream", key=ALL_KEYS, access=METADATA_ACCESS,
        complexity="O(N) in the streams", min_format=WITH_COLLECTIONS,
    ),
    command(
        "XREAD [COUNT count] [BLOCK milliseconds] STREAMS key... id...", -4,
        "readonly blocking movablekeys streams", xread, "stream", "5.0.0",
        "Read the entries after the given IDs from streams", key=(1, -1, 1), access=READ_ACCESS,
        complexity=_RANGE_COMPLEXITY, min_format=WITH_COLLECTIONS, block_option=block_option,
    ),
)
# fmt: on
