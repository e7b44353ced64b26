"""COMITY.COUNT, a group's part of a DBSIZE that covers several groups; see `node.txn.route.key_counts`."""

import msgspec

from comity.formats.resp import bulk
from comity.store.command import command
from comity.store.commands.keys import count_listed_keys
from comity.store.commands.migration import MOVED
from comity.store.compat.arguments import integer
from comity.store.old_formats import WITH_VALIDATED_COUNTS
from comity.store.state.context import CommandContext
from comity.store.state.txn_table import TxnId

COUNT = b"COMITY.COUNT"


class GroupCount(msgspec.Struct, array_like=True):
    """The number of keys in a group, and what tells whether it can be added to those of others."""

    keys: int
    log_index: int
    """That of the state which was counted."""
    last_count_change: int
    """See `TxnTable`."""
    undecided: list[TxnId]
    """The prepared transactions that write."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(GroupCount).decode


def encode_count(version: int) -> list[bytes]:
    """Return the COMITY.COUNT command. `version` is the catalogue version that chose the group."""
    return [COUNT, b"%d" % version]


def decode_count_reply(reply: bytes) -> GroupCount:
    """Decode a reply to COMITY.COUNT."""
    return _decode(reply.partition(b"\r\n")[2][:-2])


def count(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.COUNT version: count the keys, without waiting for locks. Return MOVED if the catalogue
    `version` is older than the group's last freeze.
    """
    if integer(args[1]) < ctx.frozen_version:
        return MOVED
    undecided = [name for name, vote in ctx.txns.votes.items() if vote.writes]
    return bulk(_encode(GroupCount(count_listed_keys(ctx), ctx.index, ctx.txns.last_count_change, undecided)))


# fmt: off
COMMANDS = (
    command(
        "COMITY.COUNT version", 2, "readonly internal", count, "transactions", "7.0.0",
        "Count the keys of a group, and name its undecided transactions", min_format=WITH_VALIDATED_COUNTS,
    ),
)
# fmt: on
