"""Faster execution of a run: a batch that repeats one single-element write, such as LPUSH, on one key.

Many clients of one queue, stream or ranking produce such batches. A run handler executes the first command
that changes the collection with the ordinary handler, which checks the type, saves the key and wakes blocked
clients. Within one log entry, none of that needs repeating (see `CommandContext.save`), so the later
commands edit the trees directly. Replies and state are those of executing the commands one by one.

A run handler yields one reply per command, in groups, so that it is not resumed for each. It may stop early,
at a command that needs the ordinary handler. It must not be used while changes are being reported, because
these are attributed to single commands. A replica that does not reply to the clients has no `reply_budget`,
and may get empty replies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat, takewhile
from operator import countOf, is_, itemgetter, mod

from comity.store.compat.arguments import INTEGER_MAX
from comity.store.compat.replies import ONE, ZERO, bulk
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.elements import member_keys, parse_scores, try_to_charge_returned
from comity.store.types.hashes.commands import hset
from comity.store.types.lists.commands import lpop, lpush, rpop, rpush
from comity.store.types.sets.commands import sadd
from comity.store.types.sorted_sets import order
from comity.store.types.sorted_sets.changes import zadd
from comity.store.types.streams.entries import approximate_trim, room_before_trim, xadd
from comity.store.types.streams.state import MAX_ID_PART, StreamMetadata, metadata_of, pack
from comity.store.types.strings.commands import incr
from comity.store.values.value import HASH, LIST, SET, SORTED_SET, STREAM, Value

MIN_RUN_COMMANDS = 5
"""For a shorter batch, recognizing a run would cost more than it saves."""

Run = Sequence[list[bytes]]
ReplyGroups = Iterator[Iterable[bytes]]
"""Each group is consumed before the next one is requested, so it may execute its commands lazily."""
RunHandler = Callable[[CommandContext, bytes, Run], ReplyGroups]
"""Takes the context, the key and the commands, and yields the replies."""

_name_of, _key_of, _third_of, _fourth_of = map(itemgetter, range(4))


def run_handler(commands: Run) -> RunHandler | None:
    """Return the handler for `commands`, or None if they are not a run."""
    first = commands[0]
    if len(first) < 2 or first[:2] != commands[-1][:2]:
        return None
    handler = _HANDLERS.get((first[0].upper(), len(first)))
    if handler is None or len(set(map(len, commands))) > 1:
        return None
    count = len(commands)
    is_run = countOf(map(_name_of, commands), first[0]) == count == countOf(map(_key_of, commands), first[1])
    return handler if is_run else None


def _if_wanted(ctx: CommandContext, replies: Iterator[bytes], count: int) -> Iterable[bytes]:
    """Return `count` lazily encoded replies, or as many empty ones if this replica discards them."""
    return replies if ctx.reply_budget > 0 else repeat(b"", count)


def _integers_after(ctx: CommandContext, start: int, count: int) -> Iterable[bytes]:
    """Return the replies with the `count` integers that follow `start`."""
    return _if_wanted(ctx, map(mod, repeat(b":%d\r\n"), range(start + 1, start + count + 1)), count)


def _one_if_new(old_values: Iterable[object]) -> Iterator[bytes]:
    """Return the reply 1 for each old value that is None, and 0 for the others."""
    return map((ZERO, ONE).__getitem__, map(is_, old_values, repeat(None)))


def _incr(ctx: CommandContext, key: bytes, run: Run) -> ReplyGroups:
    yield [incr(ctx, run[0])]
    cell = ctx.dirty[key]
    start, count = int(cell[0]), len(run) - 1
    if start + count <= INTEGER_MAX:
        ctx.replace_string(key, cell, b"%d" % (start + count))
        yield _integers_after(ctx, start, count)


def _push(ctx: CommandContext, key: bytes, run: Run, *, left: bool) -> ReplyGroups:
    yield [(lpush if left else rpush)(ctx, run[0])]
    tree = ctx.for_update(key, LIST).trees[0]
    before = len(tree)
    tree.extend(list(map(_third_of, run[1:])), left=left)
    yield _integers_after(ctx, before, len(run) - 1)


def _pop(ctx: CommandContext, key: bytes, run: Run, *, left: bool) -> ReplyGroups:
    yield [(lpop if left else rpop)(ctx, run[0])]
    value = ctx.value(key, LIST)
    if value is None:
        yield repeat(ctx.null, len(run) - 1)
        return
    tree, charge = value.trees[0], partial(try_to_charge_returned, ctx)
    count = min(len(run), len(tree)) - 1  # Taking the last element would delete the key.
    while count and (found := tree.pop_from_leaf(left, count, charge)):
        count -= len(found)
        yield _if_wanted(ctx, map(bulk, found), len(found))


def _hset(ctx: CommandContext, key: bytes, run: Run) -> ReplyGroups:
    yield [hset(ctx, run[0])]
    trees = ctx.for_update(key, HASH).trees
    if len(trees) > 1:  # Fields may have TTLs.
        return
    _, _, fields, values = zip(*run[1:], strict=True)
    places = member_keys(fields)
    done = len(trees[0].overwrite_leading(places, values))
    yield repeat(ZERO, done)
    yield _one_if_new(map(trees[0].put, places[done:], values[done:]))


def _sadd(ctx: CommandContext, key: bytes, run: Run) -> ReplyGroups:
    places = member_keys(list(map(_third_of, run)))
    value = ctx.value(key, SET)
    known = 0
    if value is not None:
        known = len(list(takewhile(value.trees[0].__contains__, places)))
        yield repeat(ZERO, known)
        if known == len(run):
            return
    yield [sadd(ctx, run[known])]
    del places[: known + 1]
    tree = ctx.for_update(key, SET).trees[0]
    added = tree.add_leading(places)
    yield repeat(ONE, added)
    yield _one_if_new(map(tree.put, places[added:]))


def _zadd(ctx: CommandContext, key: bytes, run: Run) -> ReplyGroups:
    _, _, texts, members = zip(*run[1:], strict=True)
    try:
        scores = parse_scores(ctx, texts)
    except CommandError:
        return  # The text may be an option, which has another error.
    yield [zadd(ctx, run[0])]
    value = ctx.for_update(key, SORTED_SET)
    done = 0
    if ctx.is_saved(key, value):  # The first command has not saved the set if it changed nothing.
        old_scores = order.rescore_leading(value, members, scores)
        done = len(old_scores)
        if old_scores != scores[:done]:
            ctx.signal_ready(key)
        yield repeat(ZERO, done)
    yield _put_scored(ctx, key, value, zip(members[done:], scores[done:], strict=True))


def _put_scored(
    ctx: CommandContext, key: bytes, value: Value, scored: Iterable[order.Scored]
) -> Iterator[bytes]:
    """Set the score of each member of a writable sorted set, and yield ZADD's replies."""
    is_saved = False
    for member, score in scored:
        old = order.put(value, member, score)
        if old == score:
            if not score:
                order.restore_zero(value, member, old)
        elif not is_saved:
            ctx.save(key, value)
            ctx.signal_ready(key)
            is_saved = True
        yield ONE if old is None else ZERO


def _xadd(ctx: CommandContext, key: bytes, run: Run) -> ReplyGroups:
    """Execute `XADD key [MAXLEN ~ length] * field value...`. The ordinary handler does the trimming."""
    is_capped = not len(run[0]) % 2
    fields_at = 6 if is_capped else 3
    options = run[0][2:fields_at]
    if options[-1] != b"*" or (is_capped and options[:2] != [b"MAXLEN", b"~"]):
        return
    if countOf(map(itemgetter(slice(2, fields_at)), run), options) < len(run):
        return
    entries = list(map(pack, map(itemgetter(slice(fields_at, None)), run)))
    done = 0
    while done < len(run):
        yield [xadd(ctx, run[done])]
        done += 1
        value = ctx.for_update(key, STREAM)
        count = len(run) - done
        if is_capped:
            max_length = approximate_trim(options[2]).length
            count = min(count, room_before_trim(max_length, len(value.trees[0]), metadata_of(value).added))
        if count <= 0 or int.from_bytes(metadata_of(value).last[8:]) + count > MAX_ID_PART:
            return
        yield _append_entries(ctx, value, entries[done : done + count])
        done += count


def _append_entries(ctx: CommandContext, value: Value, entries: list[bytes]) -> Iterable[bytes]:
    """Append packed entries to a stream, in the millisecond of its last ID, and return XADD's replies."""
    last, deleted, added, groups, numbers = metadata_of(value)
    first, count = int.from_bytes(last) + 1, len(entries)
    places = list(map(int.to_bytes, range(first, first + count), repeat(16)))
    value.trees[0].append_all(places, entries)
    value.metadata = StreamMetadata(places[-1], deleted, added + count, groups, numbers)
    milliseconds, sequence = divmod(first, 1 << 64)
    ids = map(mod, repeat(b"%d-%%d" % milliseconds), range(sequence, sequence + count))
    return _if_wanted(ctx, map(bulk, ids), count)


_HANDLERS: dict[tuple[bytes, int], RunHandler] = {
    (b"INCR", 2): _incr,
    (b"LPUSH", 3): partial(_push, left=True),
    (b"RPUSH", 3): partial(_push, left=False),
    (b"LPOP", 2): partial(_pop, left=True),
    (b"RPOP", 2): partial(_pop, left=False),
    (b"HSET", 4): _hset,
    (b"SADD", 3): _sadd,
    (b"ZADD", 4): _zadd,
    **{(b"XADD", length): _xadd for length in (5, *range(7, 64))},
}
"""The run handlers, by command name and number of arguments."""
