"""COMITY.MARKERS, with which a node learns that a flush has only repeated an earlier one.

A restart or a snapshot makes a replica forget its markers, so their flushes stay separate events.
"""

from comity.formats import resp
from comity.store.command import command
from comity.store.old_formats import WITH_MERGED_FLUSHES
from comity.store.state.context import CommandContext

MARKERS = b"COMITY.MARKERS"


def markers(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.MARKERS: return `Deletions.markers`, separated by spaces."""
    return resp.bulk(b" ".join(ctx.deletions.markers))


def tokens_in(reply: bytes) -> set[bytes]:
    """Return the markers' tokens in the command's reply."""
    return set(reply.split()[1:])


# fmt: off
COMMANDS = (
    command(
        "COMITY.MARKERS", 1, "readonly internal", markers, "comity", "7.0.0",
        "Return the flushes after which no key has been deleted", min_format=WITH_MERGED_FLUSHES,
    ),
)
# fmt: on
