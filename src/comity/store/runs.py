"""Faster execution of a run: a batch that repeats one single-element write, such as LPUSH, on one key.

Many clients of one queue, stream or ranking produce such batches. A run handler executes the first command
that changes the collection with the ordinary handler, which checks the type, saves the key and wakes blocked
clients. Within one log entry, none of that needs repeating (see `CommandContext.save`), so the later
commands edit the trees directly. Replies and state are those of executing the commands one by one.

A run handler yields one reply per command. It may stop early, at a command that needs the ordinary handler.
It must not be used while changes are being reported, because these are attributed to single commands.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import itemgetter

from comity.store.context import CommandContext
from comity.store.errors import CommandError
from comity.store.replies import ONE, ZERO
from comity.store.types.elements import charge_returned_element, member_keys, parse_double
from comity.store.types.hashes import hset
from comity.store.types.lists import lpop, lpush, rpop, rpush
from comity.store.types.sets import sadd
from comity.store.types.sorted_sets import order
from comity.store.types.sorted_sets.changes import zadd
from comity.store.types.streams.entries import xadd
from comity.store.types.streams.state import MAX_ID_PART, metadata_of, pack
from comity.store.values.value import HASH, LIST, SET, SORTED_SET, STREAM

MIN_RUN_COMMANDS = 5
"""For a shorter batch, recognizing a run would cost more than it saves."""

Run = Sequence[list[bytes]]
RunHandler = Callable[[CommandContext, bytes, Run], Iterator[bytes]]
"""Takes the context, the key and the commands, and yields the replies."""

_head_of = itemgetter(0, 1)
_third_of, _fourth_of = itemgetter(2), itemgetter(3)


def run_handler(commands: Run) -> RunHandler | None:
    """Return the handler for `commands`, or None if they are not a run."""
    first = commands[0]
    if len(first) < 2 or first[:2] != commands[-1][:2]:
        return None
    handler = _HANDLERS.get((first[0].upper(), len(first)))
    if handler is None or len(set(map(len, commands))) > 1 or len(set(map(_head_of, commands))) > 1:
        return None
    return handler


def _push(ctx: CommandContext, key: bytes, run: Run, *, left: bool) -> Iterator[bytes]:
    yield (lpush if left else rpush)(ctx, run[0])
    tree = ctx.for_update(key, LIST).trees[0]
    before = len(tree)
    tree.extend(list(map(_third_of, run[1:])), left=left)
    yield from map(b":%d\r\n".__mod__, range(before + 1, before + len(run)))


def _pop(ctx: CommandContext, key: bytes, run: Run, *, left: bool) -> Iterator[bytes]:
    yield (lpop if left else rpop)(ctx, run[0])
    value = ctx.value(key, LIST)
    if value is None:
        return
    tree = value.trees[0]
    for _ in range(min(len(run), len(tree)) - 1):  # Taking the last element would delete the key.
        element = tree.pop(left, charge_returned_element, ctx)
        yield b"$%d\r\n%b\r\n" % (len(element), element)


def _hset(ctx: CommandContext, key: bytes, run: Run) -> Iterator[bytes]:
    yield hset(ctx, run[0])
    trees = ctx.for_update(key, HASH).trees
    if len(trees) > 1:  # Fields may have TTLs.
        return
    for old in map(trees[0].put, member_keys(list(map(_third_of, run[1:]))), map(_fourth_of, run[1:])):
        yield ONE if old is None else ZERO


def _sadd(ctx: CommandContext, key: bytes, run: Run) -> Iterator[bytes]:
    places = member_keys(list(map(_third_of, run)))
    value = ctx.value(key, SET)
    known = 0
    if value is not None:
        for is_known in map(value.trees[0].__contains__, places):
            if not is_known:
                break
            known += 1
            yield ZERO
        else:
            return
    yield sadd(ctx, run[known])
    for old in map(ctx.for_update(key, SET).trees[0].put, places[known + 1 :]):
        yield ONE if old is None else ZERO


def _zadd(ctx: CommandContext, key: bytes, run: Run) -> Iterator[bytes]:
    yield zadd(ctx, run[0])
    value = ctx.for_update(key, SORTED_SET)
    is_saved = False  # The first command has not saved the set if it changed nothing.
    for _, _, text, member in run[1:]:
        try:
            score = parse_double(text)
        except CommandError:
            return  # The text may be an option, which has another error.
        old = order.put(value, member, score)
        if old == score:
            if not score:
                order.restore_zero(value, member, old)
        elif not is_saved:
            ctx.save(key, value)
            ctx.signal_ready(key)
            is_saved = True
        yield ONE if old is None else ZERO


def _xadd(ctx: CommandContext, key: bytes, run: Run) -> Iterator[bytes]:
    if set(map(_third_of, run)) != {b"*"}:
        return
    yield xadd(ctx, run[0])
    value = ctx.for_update(key, STREAM)
    metadata = metadata_of(value)
    last = int.from_bytes(metadata.last)
    milliseconds, sequence = divmod(last, 1 << 64)
    if sequence + len(run) > MAX_ID_PART:
        return
    places = [number.to_bytes(16) for number in range(last + 1, last + len(run))]
    value.trees[0].append_all(places, [pack(args[3:]) for args in run[1:]])
    value.metadata = metadata._replace(last=places[-1], added=metadata.added + len(places))
    template = b"%d-%%d" % milliseconds
    for text in map(template.__mod__, range(sequence + 1, sequence + len(run))):
        yield b"$%d\r\n%b\r\n" % (len(text), text)


_HANDLERS: dict[tuple[bytes, int], RunHandler] = {
    (b"LPUSH", 3): partial(_push, left=True),
    (b"RPUSH", 3): partial(_push, left=False),
    (b"LPOP", 2): partial(_pop, left=True),
    (b"RPOP", 2): partial(_pop, left=False),
    (b"HSET", 4): _hset,
    (b"SADD", 3): _sadd,
    (b"ZADD", 4): _zadd,
    **{(b"XADD", length): _xadd for length in range(5, 64, 2)},
}
"""The run handlers, by command name and number of arguments."""
