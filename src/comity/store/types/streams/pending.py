"""Commands on pending entries: XACK, XPENDING, XCLAIM and XAUTOCLAIM."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.formats.versions import WITH_ENTRY_FORMATS
from comity.store.command import ONE_KEY, READ, UPDATE, command
from comity.store.commands.arguments import integer, positive, syntax_error
from comity.store.context import CommandContext
from comity.store.errors import CommandError
from comity.store.replies import ZERO, bulk
from comity.store.types.elements import few, hand_out
from comity.store.types.streams.groups import with_consumer
from comity.store.types.streams.pel import PendingEntries
from comity.store.types.streams.state import (
    LAST_ID,
    Facts,
    Group,
    ends,
    entry,
    facts_of,
    id_of,
    stream,
    text_of,
)
from comity.store.values.value import STREAM, Value

MOST_CLAIMED = 10_000
"""The most entries that one XAUTOCLAIM claims. Its cursor lets the client continue."""
LOOKED_AT = 10
"""XAUTOCLAIM scans at most this many times COUNT entries."""
MOST_COUNTED = ((1 << 63) - 1) // 16
"""The largest COUNT that XAUTOCLAIM accepts."""


def xack(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XACK: acknowledge entries for a consumer group."""
    found = stream(ctx, args[1])
    if found is None or args[2] not in found[1].groups:
        return ZERO
    places = [id_of(text) for text in args[3:]]
    value = ctx.change(args[1], STREAM)
    waiting = PendingEntries(value, found[1].groups[args[2]])
    done = sum([waiting.acknowledge(place) for place in places])
    if done:
        ctx.keep(args[1], value)
    return number(done)


def _of_group(ctx: CommandContext, key: bytes, name: bytes) -> tuple[Value, Facts, Group]:
    """Return a stream, its metadata and one of its groups for reading, or raise NOGROUP."""
    value = ctx.value(key, STREAM)
    group = None if value is None else facts_of(value).groups.get(name)
    if value is None or group is None:
        raise CommandError(b"NOGROUP No such key '%b' or consumer group '%b'" % (key, name))
    return value, facts_of(value), group


def xpending(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XPENDING: list the entries that were delivered but not acknowledged."""
    if len(args) == 3:
        return _in_short(ctx, args)
    at, idle_ms = 3, 0
    if args[3].upper() == b"IDLE" and len(args) > 4:
        at, idle_ms = 5, integer(args[4])
    if len(args) not in (at + 3, at + 4):
        raise syntax_error()
    count = max(0, integer(args[at + 2]))
    first, last = ends(args[at], args[at + 1])
    value, _, group = _of_group(ctx, args[1], args[2])
    waiting = PendingEntries(value, group)
    consumer = group.consumers.get(args[at + 3]) if len(args) == at + 4 else None
    if len(args) == at + 4 and consumer is None:
        return array([])
    places: Iterable[bytes]
    if idle_ms and ctx.format >= WITH_ENTRY_FORMATS:
        places = waiting.scan(consumer, first, last)
    elif consumer is None:
        places = waiting.all(first, last, -1 if idle_ms else count)
    else:
        places = waiting.of(consumer, first, last, -1 if idle_ms else count)
    names = {consumer.number: who for who, consumer in group.consumers.items()}
    replies: list[bytes] = []
    for scanned, place in enumerate(places, start=1):
        if len(replies) == count:
            break
        few(scanned)
        who, at_ms, times = waiting.get(place)
        if ctx.now_ms - at_ms >= idle_ms:
            idle = number(max(0, ctx.now_ms - at_ms))
            replies.append(array([bulk(text_of(place)), bulk(names[who]), idle, number(times)]))
    return array(replies)


def _in_short(ctx: CommandContext, args: list[bytes]) -> bytes:
    value, _, group = _of_group(ctx, args[1], args[2])
    waiting = PendingEntries(value, group)
    if not len(waiting):
        return array([ZERO, ctx.null, ctx.null, ctx.null_array])
    if ctx.format < WITH_ENTRY_FORMATS:
        few(len(waiting))  # CLIENT ONCE stores the reply, so an older entry must get the same error.
    first, last = waiting.bounds()
    counts = [(who, waiting.count_of(consumer)) for who, consumer in sorted(group.consumers.items())]
    each = [array([bulk(who), bulk(b"%d" % count)]) for who, count in counts if count]
    return array([number(len(waiting)), bulk(text_of(first)), bulk(text_of(last)), array(each)])


def xclaim(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XCLAIM: transfer idle pending entries to a consumer."""
    _of_group(ctx, args[1], args[2])
    least_ms = positive(args[4], b"ERR Invalid min-idle-time argument for XCLAIM")
    at = 5
    places = []
    with suppress(CommandError):  # The first argument that is not an ID starts the options.
        while at < len(args):
            places.append(id_of(args[at]))
            at += 1
    when_ms, times, forces, just_id, last = ctx.now_ms, -1, False, False, b""
    while at < len(args):
        option = args[at].upper()
        at += 1
        if option == b"FORCE":
            forces = True
        elif option == b"JUSTID":
            just_id = True
        elif at == len(args) or option not in (b"IDLE", b"TIME", b"RETRYCOUNT", b"LASTID"):
            raise CommandError(b"ERR Unrecognized XCLAIM option '%b'" % args[at - 1])
        else:
            text = args[at]
            at += 1
            if option == b"IDLE":
                when_ms = ctx.now_ms - integer(text)
            elif option == b"TIME":
                when_ms = integer(text)
            elif option == b"RETRYCOUNT":
                times = positive(text, b"ERR Invalid RETRYCOUNT option argument for XCLAIM")
            else:
                last = id_of(text)
    if not 0 <= when_ms <= ctx.now_ms:
        when_ms = ctx.now_ms
    held_by, _, _ = _of_group(ctx, args[1], args[2])
    hand_out(ctx, [b"" if just_id else held_by.trees[0].get(place) or b"" for place in places])
    value = ctx.change(args[1], STREAM)
    facts = facts_of(value)
    group = facts.groups[args[2]]
    if last > group.last:
        group = group._replace(last=last)
        facts = facts._replace(groups={**facts.groups, args[2]: group})
    waiting, tree = PendingEntries(value, group), value.trees[0]
    value.facts, consumer = with_consumer(facts, args[2], args[3], ctx.now_ms, active=False)
    replies: list[bytes] = []
    for place in places:
        held = waiting.get(place) if place in waiting else None
        if place not in tree:
            waiting.acknowledge(place)  # The entry was deleted, so drop it from the PEL.
            continue
        if (held is None and not forces) or (held is not None and ctx.now_ms - held[1] < least_ms):
            continue
        delivered = times if times >= 0 else (0 if held is None else held[2]) + (not just_id)
        waiting.deliver(place, consumer, when_ms, delivered)
        replies.append(bulk(text_of(place)) if just_id else entry(place, tree.get(place), ctx))
    if replies:
        value.facts, _ = with_consumer(facts_of(value), args[2], args[3], ctx.now_ms, active=True)
    ctx.keep(args[1], value)
    return array(replies)


def xautoclaim(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XAUTOCLAIM: scan for idle pending entries and transfer them to a consumer."""
    least_ms = positive(args[4], b"ERR Invalid min-idle-time argument for XAUTOCLAIM")
    first, _ = ends(args[5], b"+")
    count, just_id, at = 100, False, 6
    while at < len(args):
        option = args[at].upper()
        if option == b"JUSTID":
            just_id = True
        elif option == b"COUNT" and at + 1 < len(args):
            at += 1
            count = positive(args[at], b"ERR COUNT must be > 0", least=1)
            if count > MOST_COUNTED:
                raise CommandError(b"ERR COUNT must be > 0")
            count = min(count, MOST_CLAIMED)
        else:
            raise syntax_error()
        at += 1
    read, _, group = _of_group(ctx, args[1], args[2])
    places, following = _due(ctx, read, group, first, count, least_ms)
    hand_out(ctx, [b"" if just_id else read.trees[0].get(place) or b"" for place in places])
    value = ctx.change(args[1], STREAM)
    facts = facts_of(value)
    waiting, tree = PendingEntries(value, facts.groups[args[2]]), value.trees[0]
    value.facts, consumer = with_consumer(facts, args[2], args[3], ctx.now_ms, active=False)
    claimed: list[bytes] = []
    gone: list[bytes] = []
    for place in places:
        if place not in tree:
            waiting.acknowledge(place)
            gone.append(bulk(text_of(place)))
            continue
        waiting.deliver(place, consumer, ctx.now_ms, waiting.get(place)[2] + (not just_id))
        claimed.append(bulk(text_of(place)) if just_id else entry(place, tree.get(place), ctx))
    if claimed:
        value.facts, _ = with_consumer(facts_of(value), args[2], args[3], ctx.now_ms, active=True)
    ctx.keep(args[1], value)
    return array([bulk(following), array(claimed), array(gone)])


def _due(
    ctx: CommandContext, value: Value, group: Group, first: bytes, count: int, least_ms: int
) -> tuple[list[bytes], bytes]:
    """Return up to `count` pending IDs that are idle or deleted, and the cursor for the next XAUTOCLAIM."""
    waiting, tree = PendingEntries(value, group), value.trees[0]
    found: list[bytes] = []
    looked_at = waiting.all(first, LAST_ID, LOOKED_AT * count + 1)
    ctx.visit(len(looked_at))
    for seen, place in enumerate(looked_at):
        if seen == LOOKED_AT * count or len(found) == count:
            return found, text_of(place)
        if place not in tree or ctx.now_ms - waiting.get(place)[1] >= least_ms:
            found.append(place)
    return found, b"0-0"


# fmt: off
_EACH = "O(log N) for each ID"
COMMANDS = (
    command(
        "XACK key group id...", -4, "write fast removes", xack, "stream", "5.0.0",
        "Acknowledge entries for a consumer group", key=ONE_KEY, access=UPDATE, complexity=_EACH,
    ),
    command(
        "XPENDING key group [[IDLE min-idle-time] start end count [consumer]]", -3, "readonly timed",
        xpending, "stream", "5.0.0", "List the entries that were delivered but not acknowledged", key=ONE_KEY,
        access=READ, complexity="O(N) in the entries listed", tips="nondeterministic_output",
    ),
    command(
        "XCLAIM key group consumer min-idle-time id... [IDLE ms] [TIME unix-time-milliseconds] "
        "[RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]", -6, "write fast", xclaim, "stream", "5.0.0",
        "Transfer idle pending entries to a consumer", key=ONE_KEY, access=UPDATE, complexity=_EACH,
        tips="nondeterministic_output",
    ),
    command(
        "XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]", -6, "write fast",
        xautoclaim, "stream", "6.2.0", "Scan for idle pending entries and transfer them to a consumer",
        key=ONE_KEY, access=("RW delete",), complexity=_EACH, tips="nondeterministic_output",
    ),
)
# fmt: on
