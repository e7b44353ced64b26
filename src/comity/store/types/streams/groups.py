"""Consumer group commands: XGROUP and XREADGROUP."""

from comity.formats.resp import OK, array
from comity.formats.resp import integer as count_of
from comity.store.command import READ_ACCESS, command
from comity.store.compat.arguments import integer, syntax_error
from comity.store.compat.replies import ONE, ZERO
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_COLLECTIONS, WITH_CORRECTED_REPLIES, WITH_LARGE_COLLECTIONS
from comity.store.state.change_feed import KeyChange
from comity.store.state.context import CommandContext
from comity.store.types.elements import charge_returned_elements, check_removal
from comity.store.types.streams.entries import ReadArguments, parse_read_arguments, streams_reply
from comity.store.types.streams.idle_claims import claim, entry_with_history, idle_ids
from comity.store.types.streams.pel import PendingEntries, in_steps
from comity.store.types.streams.read_options import block_option
from comity.store.types.streams.state import (
    ENTRY_REPLY_BYTES,
    LAST_ID,
    UNKNOWN_READ_COUNT,
    ZERO_ID,
    Consumer,
    Entry,
    Group,
    StreamMetadata,
    entries_between,
    entries_reply,
    entries_up_to,
    entry_reply,
    fields_of,
    has_deletions_from,
    metadata_of,
    next_id,
    parse_id,
    run_subcommand,
    stream,
)
from comity.store.values.value import STREAM, Value

NO_KEY = (
    b"ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the "
    b"MKSTREAM option to create an empty stream automatically."
)


def no_group(key: bytes, group: bytes) -> CommandError:
    """Return the NOGROUP error for a consumer group that does not exist."""
    return CommandError(b"NOGROUP No such consumer group '%b' for key name '%b'" % (group, key))


def with_group(metadata: StreamMetadata, name: bytes, group: Group | None) -> StreamMetadata:
    """Return stream metadata with the group `name` replaced by `group`, or removed if that is None."""
    groups = {each: held for each, held in metadata.groups.items() if each != name}
    if group is not None:
        groups = {**metadata.groups, name: group}
    return metadata._replace(groups=groups)


def with_consumer(
    metadata: StreamMetadata, name: bytes, consumer_name: bytes, now_ms: int, active: bool
) -> tuple[StreamMetadata, Consumer]:
    """Create or update a consumer, and return the new stream metadata and the consumer.

    Its seen time becomes `now_ms`, and so does its active time if `active` is set.
    """
    group = metadata.groups[name]
    consumer = group.consumers.get(consumer_name)
    if consumer is None:
        metadata = metadata._replace(numbers=metadata.numbers + 1)
        consumer = Consumer(metadata.numbers, now_ms, -1)
    consumer = Consumer(consumer.number, now_ms, now_ms if active else consumer.active_ms)
    group = group._replace(consumers={**group.consumers, consumer_name: consumer})
    return with_group(metadata, name, group), consumer


def announce_if_new(ctx: CommandContext, key: bytes, value: Value, name: bytes, consumer_name: bytes) -> None:
    """Cause the keyspace notification for a consumer that a read or a claim is about to create."""
    if ctx.changes.enabled and consumer_name not in metadata_of(value).groups[name].consumers:
        ctx.changes.imply([b"XGROUP", b"CREATECONSUMER"], key)


def _parse_group_position(metadata: StreamMetadata, text: bytes) -> bytes:
    return {b"$": metadata.last, b"-": ZERO_ID, b"+": LAST_ID}.get(text) or parse_id(text)


def _parse_entries_read(args: list[bytes], at: int) -> int:
    """Parse an optional ENTRIESREAD at index `at`. Return `UNKNOWN_READ_COUNT` if it is absent."""
    if len(args) == at:
        return UNKNOWN_READ_COUNT
    if len(args) != at + 2 or args[at].upper() != b"ENTRIESREAD":
        raise syntax_error()
    read = integer(args[at + 1])
    if read < 0 and read != UNKNOWN_READ_COUNT:
        raise CommandError(b"ERR value for ENTRIESREAD must be positive or -1")
    return read


def _create(ctx: CommandContext, args: list[bytes]) -> bytes:
    options = [word for word in args[5:] if word.upper() != b"MKSTREAM"]
    makes = len(options) < len(args[5:])
    read = _parse_entries_read(options, 0)
    found = stream(ctx, args[2])
    if found is None and not makes:
        raise CommandError(NO_KEY)
    metadata = StreamMetadata() if found is None else found[1]
    place = _parse_group_position(metadata, args[4])
    if args[3] in metadata.groups:
        raise CommandError(b"BUSYGROUP Consumer Group name already exists")
    value = ctx.for_update(args[2], STREAM)
    metadata = metadata._replace(numbers=metadata.numbers + 1)
    value.metadata = with_group(metadata, args[3], Group(metadata.numbers, place, read, {}))
    ctx.save_unwatched(args[2], value)
    return OK


def _writable_group(ctx: CommandContext, args: list[bytes]) -> tuple[Value, StreamMetadata, Group]:
    """Return the writable stream, its metadata and the group that an XGROUP command names."""
    found = stream(ctx, args[2])
    if found is None:
        raise CommandError(NO_KEY)
    group = found[1].groups.get(args[3])
    if group is None:
        raise no_group(args[2], args[3])
    return ctx.for_update(args[2], STREAM), found[1], group


def _set_id(ctx: CommandContext, args: list[bytes]) -> bytes:
    read = _parse_entries_read(args, 5)
    value, metadata, group = _writable_group(ctx, args)
    value.metadata = with_group(
        metadata, args[3], group._replace(last=_parse_group_position(metadata, args[4]), read=read)
    )
    ctx.save_unwatched(args[2], value)
    return OK


def _destroy(ctx: CommandContext, args: list[bytes]) -> bytes:
    found = stream(ctx, args[2])
    if found is None:
        raise CommandError(NO_KEY)
    if args[3] not in found[1].groups:
        return ZERO
    value, metadata, group = _writable_group(ctx, args)
    PendingEntries(value, group).clear()
    value.metadata = with_group(metadata, args[3], None)
    ctx.save_unwatched(args[2], value)
    ctx.signal_ready(args[2])  # Wake the group's blocked consumers, so that they get an error.
    return ONE


def _create_consumer(ctx: CommandContext, args: list[bytes]) -> bytes:
    value, metadata, group = _writable_group(ctx, args)
    if args[4] in group.consumers:
        return ZERO
    value.metadata, _ = with_consumer(metadata, args[3], args[4], ctx.now_ms, active=False)
    ctx.save_unwatched(args[2], value)
    return ONE


def _delete_consumer(ctx: CommandContext, args: list[bytes]) -> bytes:
    value, metadata, group = _writable_group(ctx, args)
    consumer = group.consumers.get(args[4])
    if consumer is None:
        return ZERO
    pel = PendingEntries(value, group)
    check_removal(ctx, pel.count_of(consumer))
    gone = pel.remove_consumer(consumer)
    consumers = {name: held for name, held in group.consumers.items() if name != args[4]}
    value.metadata = with_group(metadata, args[3], group._replace(consumers=consumers))
    ctx.save_unwatched(args[2], value)
    return count_of(gone)


_SUBCOMMANDS = {
    b"CREATE": (_create, 5, 9),
    b"SETID": (_set_id, 5, 7),
    b"DESTROY": (_destroy, 4, 4),
    b"CREATECONSUMER": (_create_consumer, 5, 5),
    b"DELCONSUMER": (_delete_consumer, 5, 5),
}


def xgroup(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XGROUP: create, change or delete consumer groups and consumers."""
    return run_subcommand(ctx, args, _SUBCOMMANDS, "key group ...")


def xreadgroup(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XREADGROUP: read entries as a consumer in a group."""
    if args[1].upper() != b"GROUP":
        raise syntax_error()
    name, consumer_name = args[2], args[3]
    wanted = parse_read_arguments(ctx, args, 4)
    places = [None if text == b">" else parse_id(text) for text in wanted.ids]
    for key in wanted.keys:
        held = stream(ctx, key)
        if held is None or name not in held[1].groups:
            raise CommandError(
                b"NOGROUP No such key '%b' or consumer group '%b' in XREADGROUP with GROUP option"
                % (key, name)
            )
    fields, claims = [], {}
    for key, place in zip(wanted.keys, places, strict=True):
        limit, source = wanted.limit, ctx.value(key, STREAM)
        if source is not None and place is None and wanted.min_idle_ms is not None:
            claims[key] = idle_ids(ctx, source, metadata_of(source).groups[name], wanted.min_idle_ms, limit)
            fields += [source.trees[0].get(each) for each in claims[key]]
            limit = _remaining(limit, claims[key])
        fields += _fields_to_deliver(ctx, key, name, consumer_name, place, limit)
    charge_returned_elements(ctx, fields, ENTRY_REPLY_BYTES)
    found = []
    for key, place in zip(wanted.keys, places, strict=True):
        value, shown = ctx.for_update(key, STREAM), None
        announce_if_new(ctx, key, value, name, consumer_name)
        if place is not None:
            shown = _deliver_pending(ctx, value, name, consumer_name, place, wanted.limit)
        elif wanted.min_idle_ms is not None:
            shown = _deliver_idle_and_new(ctx, value, name, consumer_name, wanted, claims.pop(key, []))
        elif news := _deliver_new(ctx, value, name, consumer_name, wanted.limit, wanted.no_ack):
            shown = _delivered_reply(ctx, news)
        ctx.save_unwatched(key, value)
        if shown is not None:
            found.append((key, shown))
    return streams_reply(ctx, found)


def _delivered_reply(ctx: CommandContext, news: list[Entry]) -> bytes:
    """Encode entries that have been delivered, and so from format 10 on must not be rejected as too large."""
    if ctx.format < WITH_LARGE_COLLECTIONS:
        return entries_reply(news, ctx)
    return array([entry_reply(place, fields, ctx) for place, fields in news])


def _remaining(limit: int, claimed: list[bytes]) -> int:
    """Return how many more entries COUNT allows after the `claimed` ones, or -1 for no limit."""
    return limit if limit < 0 else limit - len(claimed)


def _deliver_idle_and_new(
    ctx: CommandContext,
    value: Value,
    name: bytes,
    consumer_name: bytes,
    wanted: ReadArguments,
    idle: list[bytes],
) -> bytes | None:
    """Deliver the pending entries `idle` and then new ones. Return their reply, or None if there are none."""
    metadata = metadata_of(value)
    value.metadata, consumer = with_consumer(metadata, name, consumer_name, ctx.now_ms, active=bool(idle))
    replies = claim(ctx, value, metadata.groups[name], consumer, idle)
    news = _deliver_new(ctx, value, name, consumer_name, _remaining(wanted.limit, idle), wanted.no_ack)
    replies += [entry_with_history(place, fields) for place, fields in news]
    return array(replies) if replies else None


def _fields_to_deliver(
    ctx: CommandContext, key: bytes, name: bytes, consumer_name: bytes, after: bytes | None, count: int
) -> list[bytes]:
    """Return the packed fields that XREADGROUP will deliver: new entries, or pending ones after the ID
    `after`.
    """
    value = ctx.value(key, STREAM)
    assert value is not None
    tree, group = value.trees[0], metadata_of(value).groups[name]
    if after is None:
        news = (
            entries_between(ctx, tree, next_id(group.last), LAST_ID, count) if group.last != LAST_ID else []
        )
        return [fields for _, fields in news]
    consumer = group.consumers.get(consumer_name)
    if consumer is None or after == LAST_ID:
        return []
    places = PendingEntries(value, group).ids_of_consumer(ctx, consumer, next_id(after), LAST_ID, count)
    return [fields or b"" for some in in_steps(places) for fields in fields_of(tree, some)]


def _deliver_new(
    ctx: CommandContext, value: Value, name: bytes, consumer_name: bytes, count: int, no_ack: bool
) -> list[Entry]:
    """Deliver entries that are new to the group, and return them. With `no_ack`, they do not become
    pending.
    """
    tree, metadata = value.trees[0], metadata_of(value)
    group = metadata.groups[name]
    news = entries_between(ctx, tree, next_id(group.last), LAST_ID, count) if group.last != LAST_ID else []
    is_active = bool(news) and not (no_ack and ctx.format >= WITH_CORRECTED_REPLIES)
    value.metadata, consumer = with_consumer(metadata, name, consumer_name, ctx.now_ms, is_active)
    if not news:
        return []
    pel, read = PendingEntries(value, group), group.read
    before, first = group.last, tree.at(0)[0]
    for done, (place, _) in enumerate(news):
        if read != UNKNOWN_READ_COUNT and before >= first and not has_deletions_from(tree, metadata, before):
            read += len(news) - done
            break
        if metadata.added:
            read = entries_up_to(tree, metadata, place)
        before = place
    if not no_ack:
        pel.deliver_all([place for place, _ in news], consumer, ctx.now_ms, [1] * len(news))
    metadata = metadata_of(value)
    value.metadata = with_group(metadata, name, metadata.groups[name]._replace(last=news[-1][0], read=read))
    return news


def _deliver_pending(
    ctx: CommandContext, value: Value, name: bytes, consumer_name: bytes, after: bytes, count: int
) -> bytes:
    """Redeliver a consumer's pending entries after the ID `after`, and return their reply."""
    metadata = metadata_of(value)
    value.metadata, consumer = with_consumer(metadata, name, consumer_name, ctx.now_ms, active=False)
    pel, tree = PendingEntries(value, metadata.groups[name]), value.trees[0]
    places = pel.ids_of_consumer(
        ctx, consumer, next_id(after) if after != LAST_ID else LAST_ID, LAST_ID, count
    )
    replies = []
    for some in in_steps(places):
        entries = list(zip(some, fields_of(tree, some), strict=True))
        # A deleted entry is not delivered.
        records = pel.records(
            [place for place, fields in entries if fields or ctx.format < WITH_CORRECTED_REPLIES]
        )
        pel.deliver_all(list(records), consumer, ctx.now_ms, [times + 1 for _, _, times in records.values()])
        replies += [entry_reply(place, fields, ctx) for place, fields in entries]
    return array(replies)


def _xgroup_events(change: KeyChange) -> list[str]:
    return change.events(f"xgroup-{change.args[1].decode('latin-1').lower()}")


# fmt: off
COMMANDS = (
    command(
        "XGROUP subcommand key...", -2, "write denyoom", xgroup, "stream", "5.0.0",
        "Create, change or delete consumer groups and consumers", key=(2, 2, 1), access=("RW insert",),
        min_format=WITH_COLLECTIONS, event=_xgroup_events,
    ),
    command(
        "XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] "
        "STREAMS key... id...", -7, "write blocking movablekeys streams takes_work", xreadgroup, "stream",
        "5.0.0", "Read entries as a consumer in a group", key=(1, -1, 1), access=READ_ACCESS,
        complexity="O(M) in the entries delivered; with CLAIM, also in the pending entries",
        min_format=WITH_COLLECTIONS, event="", block_option=block_option,
    ),
)
# fmt: on
