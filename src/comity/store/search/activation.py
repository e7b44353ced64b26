"""The internal command that tells a shard which indexes it has.

Replicas learn of catalogue changes at different times, so each shard adopts them through its own log.
"""

from collections.abc import Iterable
from operator import attrgetter

import msgspec

from comity.formats.resp import OK
from comity.store.command import command
from comity.store.compat.arguments import integer
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_SEARCH
from comity.store.state.context import CommandContext
from comity.store.state.definition_decoder import decode_definitions
from comity.store.state.index_definition import Definition
from comity.store.values.rows import encode

CONFIGURE = b"COMITY.INDEXES"
MALFORMED = b"ERR malformed index definitions"

_decode = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def configure_command(catalogue_version: int, definitions: Iterable[Definition]) -> list[bytes]:
    """Return the command that gives a shard exactly these indexes, unless it has a newer version's."""
    return [CONFIGURE, b"%d" % catalogue_version, encode(sorted(definitions, key=attrgetter("number")))]


def configure(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.INDEXES version definitions: create and drop indexes at the end of this log entry."""
    version = integer(args[1])
    try:
        definitions = decode_definitions(_decode(args[2]))
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None
    if version < 0 or not all(each.number >= 0 and each.fields for each in definitions):
        raise CommandError(MALFORMED)
    ctx.configure_indexes(version, definitions)
    return OK


# fmt: off
COMMANDS = (
    command(
        "COMITY.INDEXES version definitions", 3, "write internal", configure, "comity", "7.0.0",
        "Set the search indexes of a group", min_format=WITH_SEARCH,
    ),
)
# fmt: on
