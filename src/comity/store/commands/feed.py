"""The internal commands that configure and read a group's change feed; see `comity.store.feed`."""

import msgspec

from comity.formats.resp import OK
from comity.store.command import command
from comity.store.compat.arguments import integer
from comity.store.errors import CommandError
from comity.store.feed.records import decode_settings, encode_page
from comity.store.old_formats import WITH_CHANGE_FEED
from comity.store.state.context import CommandContext


def configure(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.RECORD settings: configure the feed from the end of this log entry on."""
    try:
        settings = decode_settings(args[1])
    except msgspec.MsgspecError:
        raise CommandError(b"ERR malformed settings") from None
    ctx.configure_feed(settings)
    return OK


def read_events(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.RECORDED after prefix count: return a page of the events of earlier log entries."""
    page, examined = ctx.feed.read(integer(args[1]), args[2], integer(args[3]))
    ctx.charge_visits(examined)
    return encode_page(page)


# fmt: off
COMMANDS = (
    command(
        "COMITY.RECORD settings", 2, "write internal", configure, "comity", "7.0.0",
        "Configure the change feed of a group", min_format=WITH_CHANGE_FEED,
    ),
    command(
        "COMITY.RECORDED after prefix count", 4, "readonly internal", read_events, "comity", "7.0.0",
        "Return events from the change feed of a group", min_format=WITH_CHANGE_FEED,
    ),
)
# fmt: on
