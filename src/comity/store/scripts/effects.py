"""Reads with versions and effects: what was done somewhere is done here, unless what it had read has changed.

Somebody tries commands on a state of their own (`trial.py`), and puts into the log which keys they had looked
at, in which version, and what is to be done. Where it is applied, all of it is done, or nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from comity.formats.resp import OK
from comity.store.command import command
from comity.store.commands.arguments import integer
from comity.store.context import CommandContext
from comity.store.errors import CommandError

Read = tuple[bytes, int, int]
"""(key, version, last deletion), as `CommandContext.version` gave them."""

_encode = msgspec.msgpack.Encoder().encode
_decode_reads = msgspec.msgpack.Decoder(list[Read]).decode
_decode_commands = msgspec.msgpack.Decoder(list[list[bytes]]).decode


def encode_effects(reads: Sequence[Read], commands: Sequence[Sequence[bytes]], now_ms: int) -> list[bytes]:
    """The command that does it. now_ms: the time of the state on which they were tried."""
    return [b"COMITY.EFFECTS", _encode(reads), _encode(commands), b"%d" % now_ms]


def contained(args: list[bytes]) -> tuple[list[bytes], list[list[bytes]]]:
    """The keys that were read, and the commands; none where they cannot be read."""
    try:
        return [read[0] for read in _decode_reads(args[1])], _decode_commands(args[2])
    except (msgspec.MsgspecError, IndexError):
        return [], []


def effects(ctx: CommandContext, args: list[bytes]) -> bytes:
    """Carry out commands, unless a key that was read has changed: then nothing, for which null stands."""
    try:
        reads, commands = _decode_reads(args[1]), _decode_commands(args[2])
        tried_ms = min(integer(args[3]), ctx.now_ms)
    except msgspec.MsgspecError:
        raise CommandError(b"ERR malformed effects") from None
    ctx.prefetch([read[0] for read in reads])
    if not all(ctx.unchanged(*read) for read in reads):
        return ctx.null_array
    carry_out_as_of(ctx, commands, tried_ms)
    return OK


def carry_out_as_of(ctx: CommandContext, commands: Sequence[list[bytes]], tried_ms: int) -> None:
    """Do what was tried at that time: it comes out the same."""
    # They were within the bounds of an entry where they were tried: nothing else in this one counts.
    made, visited, left, now_ms = ctx.made, ctx.visited, ctx.left, ctx.now_ms
    ctx.made = ctx.visited = 0
    ctx.now_ms = tried_ms  # What had not expired there has not here.
    for each in commands:
        ctx.left = 1
        ctx.execute(ctx, each)
    ctx.made, ctx.visited, ctx.left = max(made, ctx.made), max(visited, ctx.visited), left
    ctx.now_ms = now_ms


# fmt: off
COMMANDS = (
    command(
        "COMITY.EFFECTS reads commands time", 4, "write internal", effects, "scripting", "7.0.0",
        "Do what was tried elsewhere",
    ),
)
# fmt: on
