"""XINFO, which describes a stream, its consumer groups and their consumers."""

from collections.abc import Iterator

from comity.formats.resp import array, mapping
from comity.formats.resp import integer as number
from comity.store.command import READ_ACCESS, command
from comity.store.compat.arguments import NO_SUCH_KEY, integer, syntax_error
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_COLLECTIONS, WITH_CORRECTED_REPLIES
from comity.store.state.context import CommandContext
from comity.store.types.elements import check_count
from comity.store.types.streams.groups import no_group
from comity.store.types.streams.pel import DeliveryRecord, PendingEntries
from comity.store.types.streams.state import (
    LAST_ID,
    UNKNOWN_READ_COUNT,
    ZERO_ID,
    Consumer,
    Group,
    StreamMetadata,
    entries_between,
    entries_up_to,
    entry_reply,
    format_id,
    has_deletions_from,
    metadata_of,
    run_subcommand,
)
from comity.store.values.tree import Tree
from comity.store.values.value import STREAM, Value

Fields = dict[str, bytes]
"""The field names of a map reply, each with its value already encoded as a reply."""


def _map_reply(fields: Fields, ctx: CommandContext) -> bytes:
    return mapping([(bulk(name.encode()), value) for name, value in fields.items()], ctx.protocol)


def _lag_reply(tree: Tree, metadata: StreamMetadata, group: Group, ctx: CommandContext) -> bytes:
    """Return the number of entries that a group has yet to read as a reply, or null if that is unknown.

    As in Valkey, it is negative if ENTRIESREAD has claimed more entries than were ever added.
    """
    read = group.read
    if not metadata.added:
        return number(0)
    is_unreliable = has_deletions_from(tree, metadata, group.last)
    if ctx.format < WITH_CORRECTED_REPLIES:
        is_unreliable = read > metadata.added or (is_unreliable and tree.at(0)[0] <= metadata.deleted)
    if read == UNKNOWN_READ_COUNT or is_unreliable:
        read = entries_up_to(tree, metadata, group.last)
    return ctx.null if read == UNKNOWN_READ_COUNT else number(metadata.added - read)


def _entries_read_reply(group: Group, ctx: CommandContext) -> bytes:
    return ctx.null if group.read == UNKNOWN_READ_COUNT else number(group.read)


def _existing(ctx: CommandContext, key: bytes) -> Value:
    if (value := ctx.value(key, STREAM)) is None:
        raise CommandError(NO_SUCH_KEY)
    return value


def _stream_reply(ctx: CommandContext, args: list[bytes]) -> bytes:
    value = _existing(ctx, args[2])
    tree, metadata = value.trees[0], metadata_of(value)
    common = {
        "length": number(len(tree)),
        # Emulate Redis, which stores 100 entries per node.
        "radix-tree-keys": number(-(-len(tree) // 100)),
        "radix-tree-nodes": number(1 - -len(tree) // 100),
        "last-generated-id": bulk(format_id(metadata.last)),
        "max-deleted-entry-id": bulk(format_id(metadata.deleted)),
        "entries-added": number(metadata.added),
        "recorded-first-entry-id": bulk(format_id(tree.at(0)[0] if len(tree) else ZERO_ID)),
    }
    if len(args) == 3:
        first = entries_between(ctx, tree, ZERO_ID, LAST_ID, 1)
        last = entries_between(ctx, tree, ZERO_ID, LAST_ID, 1, reverse=True)
        ends = [entry_reply(*found[0], ctx) if found else ctx.null for found in (first, last)]
        fields = {
            **common,
            "groups": number(len(metadata.groups)),
            "first-entry": ends[0],
            "last-entry": ends[1],
        }
        return _map_reply(fields, ctx)
    if (
        args[3].upper() != b"FULL"
        or len(args) not in (4, 6)
        or (len(args) == 6 and args[4].upper() != b"COUNT")
    ):
        raise syntax_error()
    count = max(0, integer(args[5])) if len(args) == 6 else 10
    count = count or -1
    shown = array([entry_reply(*each, ctx) for each in entries_between(ctx, tree, ZERO_ID, LAST_ID, count)])
    groups = array(
        [_full_group_reply(ctx, value, name, group, count) for name, group in sorted(metadata.groups.items())]
    )
    return _map_reply({**common, "entries": shown, "groups": groups}, ctx)


def _full_group_reply(ctx: CommandContext, value: Value, name: bytes, group: Group, count: int) -> bytes:
    pel = PendingEntries(value, group)
    names = {consumer.number: consumer_name for consumer_name, consumer in group.consumers.items()}

    def deliveries(consumer: Consumer | None) -> Iterator[tuple[bytes, DeliveryRecord]]:
        positions = pel.positions(consumer)[: None if count < 0 else count]
        check_count(ctx, len(positions))
        return pel.deliveries(consumer, positions)

    pending = []
    for place, (owner, at_ms, times) in deliveries(None):
        pending.append(array([bulk(format_id(place)), bulk(names[owner]), number(at_ms), number(times)]))
    consumers = []
    for consumer_name, consumer in sorted(group.consumers.items()):
        held = deliveries(consumer)
        fields = {
            "name": bulk(consumer_name),
            "seen-time": number(consumer.seen_ms),
            "active-time": number(consumer.active_ms),
            "pel-count": number(pel.count_of(consumer)),
            "pending": array(
                [array([bulk(format_id(place)), number(at), number(n)]) for place, (_, at, n) in held]
            ),
        }
        consumers.append(_map_reply(fields, ctx))
    fields = {
        "name": bulk(name),
        "last-delivered-id": bulk(format_id(group.last)),
        "entries-read": _entries_read_reply(group, ctx),
        "lag": _lag_reply(value.trees[0], metadata_of(value), group, ctx),
        "pel-count": number(len(pel)),
        "pending": array(pending),
        "consumers": array(consumers),
    }
    return _map_reply(fields, ctx)


def _groups_reply(ctx: CommandContext, args: list[bytes]) -> bytes:
    value = _existing(ctx, args[2])
    metadata = metadata_of(value)
    found = []
    for name, group in sorted(metadata.groups.items()):
        fields = {
            "name": bulk(name),
            "consumers": number(len(group.consumers)),
            "pending": number(len(PendingEntries(value, group))),
            "last-delivered-id": bulk(format_id(group.last)),
            "entries-read": _entries_read_reply(group, ctx),
            "lag": _lag_reply(value.trees[0], metadata, group, ctx),
        }
        found.append(_map_reply(fields, ctx))
    return array(found)


def _consumers_reply(ctx: CommandContext, args: list[bytes]) -> bytes:
    value = _existing(ctx, args[2])
    group = metadata_of(value).groups.get(args[3])
    if group is None:
        raise no_group(args[2], args[3])
    pel = PendingEntries(value, group)
    found = []
    for consumer_name, consumer in sorted(group.consumers.items()):
        inactive = -1 if consumer.active_ms < 0 else max(0, ctx.now_ms - consumer.active_ms)
        fields = {
            "name": bulk(consumer_name),
            "pending": number(pel.count_of(consumer)),
            "idle": number(max(0, ctx.now_ms - consumer.seen_ms)),
            "inactive": number(inactive),
        }
        found.append(_map_reply(fields, ctx))
    return array(found)


_SUBCOMMANDS = {
    b"STREAM": (_stream_reply, 3, 6),
    b"GROUPS": (_groups_reply, 3, 3),
    b"CONSUMERS": (_consumers_reply, 4, 4),
}


def xinfo(ctx: CommandContext, args: list[bytes]) -> bytes:
    """XINFO: describe a stream, its groups or their consumers."""
    return run_subcommand(ctx, args, _SUBCOMMANDS, "key ...")


# fmt: off
COMMANDS = (
    command(
        "XINFO subcommand key...", -2, "readonly timed", xinfo, "stream", "5.0.0",
        "Describe a stream, its groups or their consumers", key=(2, 2, 1), access=READ_ACCESS,
        tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
    ),
)
# fmt: on
