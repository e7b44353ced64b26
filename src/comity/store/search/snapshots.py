"""The internal reads with which a node checks that a shard is unchanged, and keeps a snapshot of it."""

from typing import cast

from msgspec.msgpack import encode

from comity.formats.resp import OK
from comity.store.command import command
from comity.store.old_formats import WITH_SEARCH_SNAPSHOTS
from comity.store.search.pages import Page, State, encode_reply
from comity.store.search.shard_search import Scope, obstacle, scope_of, stamp_of
from comity.store.state.context import CommandContext
from comity.store.state.view import KeysView

STAMP = b"COMITY.STAMP"
RELEASE = b"COMITY.UNSTAMP"


def stamp_command(scope: Scope, snapshot: bytes) -> list[bytes]:
    """Return the read that gives a `Page` with only a stamp. Unless `snapshot` is empty, the replica keeps
    that state under this name.
    """
    return [STAMP, encode(scope), snapshot]


def release_command(snapshot: bytes) -> list[bytes]:
    """Return the read that releases a snapshot."""
    return [RELEASE, snapshot]


def stamp(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.STAMP scope snapshot: return the stamp, and take the snapshot unless it is still current."""
    scope, name, indexes = scope_of(ctx, args), args[2], ctx.search_indexes
    if (page := obstacle(ctx, scope)) is not None:
        return encode_reply(page)
    if name and not isinstance(ctx, KeysView):  # A view ends with its read, so the snapshot is then lost.
        kept = cast("KeysView", indexes.snapshots[name].view) if name in indexes.snapshots else None
        if kept is None or kept.search_indexes.last_change(scope.number) != indexes.last_change(scope.number):
            view = KeysView(ctx, None, indexes=[scope.number])
            view.search_indexes.snapshot_name = name
            indexes.snapshots.add(name, view)
    return encode_reply(Page(State.READY, stamp=stamp_of(ctx, scope)))


def release(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.UNSTAMP snapshot: release a snapshot, if this replica has it."""
    ctx.search_indexes.snapshots.release(args[1])
    return OK


# fmt: off
COMMANDS = (
    command(
        "COMITY.STAMP scope snapshot", 3, "readonly internal reads_any_key", stamp, "comity", "7.0.0",
        "Return the version of a search index in a group, and keep it", min_format=WITH_SEARCH_SNAPSHOTS,
    ),
    command(
        "COMITY.UNSTAMP snapshot", 2, "readonly internal reads_any_key", release, "comity", "7.0.0",
        "Release a version of a search index", min_format=WITH_SEARCH_SNAPSHOTS,
    ),
)
# fmt: on
