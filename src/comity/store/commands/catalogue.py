"""The internal command with which the metadata group updates the keyspace catalogue."""

from collections.abc import Sequence

from comity.formats.resp import OK
from comity.formats.versions import FIRST
from comity.store.command import command
from comity.store.compat.arguments import integer
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext

CONFLICT = b"CONFLICT the catalogue has changed meanwhile"
NAME = b"COMITY.CATALOGUE"


def catalogue(ctx: CommandContext, args: Sequence[bytes]) -> bytes:
    """COMITY.CATALOGUE version data: replace the catalogue and increment its version, if `version` is the
    current one.
    """
    if integer(args[1]) != ctx.catalogue_version:
        raise CommandError(CONFLICT)
    ctx.catalogue_version += 1
    ctx.catalogue = args[2]
    return OK


# fmt: off
COMMANDS = (
    command(
        "COMITY.CATALOGUE version catalogue", 3, "write", catalogue, "comity", "7.0.0",
        "Replace the catalogue of keyspaces if it still has that version", min_format=FIRST,
    ),
)
# fmt: on
