"""COMITY.EFFECTS, which commits a speculative execution if its reads are still current.

A node runs commands on an `overlay`, and logs the versions of the keys read together with the resulting
writes. Each replica validates the versions and then applies all of the writes, or none.
"""

import sys
from collections.abc import Iterable, Sequence

import msgspec

from comity.formats.resp import OK
from comity.formats.versions import SUPPORTED
from comity.store.command import command
from comity.store.commands.reports import REPORT, reported_commands
from comity.store.compat.arguments import integer
from comity.store.engines.layout import EXPIRES_MS, VALUE
from comity.store.errors import CommandError
from comity.store.old_formats import (
    WITH_COLLECTIONS,
    WITH_LONG_SCRIPTS,
    WITH_RUN_FORMATS,
    WITH_SCRIPT_CLOCKS,
    WITH_VALIDATED_LISTINGS,
    WITH_WHOLE_REQUESTS,
)
from comity.store.scripts.listings import LISTING, is_listing_current
from comity.store.state.context import CommandContext

EFFECTS = b"COMITY.EFFECTS"

Read = tuple[bytes, int, int]
"""A key that was read, for validation at commit: (key, version, last deletion). See `state.deletions`."""

ANY_DELETION = -1
"""In place of a `Read`'s last deletion: the key only has to be missing, whatever happened to it in between.
Since cluster format 9.
"""

_FORMAT_CHECKS = (-2, *range(-5, -5 - (SUPPORTED.newest - WITH_RUN_FORMATS), -1))
"""In place of a `Read`'s last deletion, one for each format from 9 on: a read that is current in exactly the
log entries of that format or a later one. No log index is negative, so the validation of older formats fails.
-3 and -4 are `LISTING` and `WATCHED`.
"""

IGNORES_MAXMEMORY = 1
"""In place of the version of a read of these kinds, which validation ignores: the writes are accepted at
`maxmemory` too.
"""
STOPPED_TIME = 2
"""Likewise: the run took place while the log's time was stopped, so its entry need not advance that time."""

_encode = msgspec.msgpack.Encoder().encode
_decode_reads = msgspec.msgpack.Decoder(list[Read]).decode
_decode_commands = msgspec.msgpack.Decoder(list[list[bytes]]).decode


def encode_effects(reads: Sequence[Read], commands: Sequence[Sequence[bytes]], now_ms: int) -> list[bytes]:
    """Return the COMITY.EFFECTS command. `now_ms` is the time of the speculative run."""
    return [EFFECTS, _encode(reads), _encode(commands), b"%d" % now_ms]


def encode_marker(token: bytes) -> list[bytes]:
    """Return a command that changes nothing, and marks the place of a destructive command in the log."""
    return encode_effects([], [[b"EXISTS", token]], 0)


def decode_effects(args: list[bytes]) -> tuple[list[bytes] | None, list[list[bytes]]]:
    """Return the keys read and the write commands of COMITY.EFFECTS, or empty lists if it is malformed. The
    keys are None if the run has listed keys, and so depends on all of them.
    """
    try:
        reads, commands = _decode_reads(args[1]), _decode_commands(args[2])
    except msgspec.MsgspecError, IndexError:
        return [], []
    return None if any(read[2] == LISTING for read in reads) else [read[0] for read in reads], commands


def ignoring_deletions(read: Read) -> Read:
    """Return a read that deletions do not invalidate if its key was missing. Unlike WATCH, a script depends
    only on the values that it saw.
    """
    return read if read[1] else (read[0], 0, ANY_DELETION)


def with_format_check(reads: list[Read], cluster_format: int, ignores_maxmemory: bool = False) -> list[Read]:
    """Return the reads of a run in `cluster_format`, extended so that they fail validation in an older log
    entry. A leader that has not yet learned of the upgrade would apply the run's writes differently.
    """
    if cluster_format < WITH_RUN_FORMATS:
        return reads
    key = reads[0][0] if reads else b""  # A further key would be locked too.
    return [*reads, (key, IGNORES_MAXMEMORY if ignores_maxmemory else 0, format_checks(cluster_format)[-1])]


def with_stopped_time(reads: list[Read], cluster_format: int) -> list[Read]:
    """Return the reads of a run, marked with `STOPPED_TIME`."""
    return [*reads, (reads[0][0] if reads else b"", STOPPED_TIME, format_checks(cluster_format)[-1])]


def has_stopped_time(encoded_reads: bytes) -> bool:
    """Return whether the reads of a COMITY.EFFECTS or COMITY.PREPARE are marked with `STOPPED_TIME`."""
    return _has_mark(encoded_reads, STOPPED_TIME)


def format_checks(cluster_format: int) -> tuple[int, ...]:
    """Return the checks that hold in a log entry of format 9 or later, the strictest one last."""
    return _FORMAT_CHECKS[: max(cluster_format - WITH_RUN_FORMATS, 0) + 1]


def ignores_maxmemory(encoded_reads: bytes) -> bool:
    """Return whether the reads of a COMITY.PREPARE say that its writes are accepted at `maxmemory`."""
    return _has_mark(encoded_reads, IGNORES_MAXMEMORY)


def _has_mark(encoded_reads: bytes, mark: int) -> bool:
    try:
        reads = _decode_reads(encoded_reads)
    except msgspec.MsgspecError:
        return False
    return any(read[1] == mark and read[2] in _FORMAT_CHECKS for read in reads)


def are_current(ctx: CommandContext, reads: Iterable[Read], tried_ms: int) -> bool:
    """Return whether all keys are still as a speculative run at the log time `tried_ms` saw them."""
    for key, version, deleted in reads:
        if deleted == ANY_DELETION:
            cell = ctx.dirty.get(key) or ctx.load(key)
            if cell[VALUE] is not None and not 0 < cell[EXPIRES_MS] <= tried_ms:
                return False
        elif deleted == LISTING and ctx.format >= WITH_VALIDATED_LISTINGS:
            if not is_listing_current(ctx, key, version):
                return False
        elif not (
            (deleted < 0 and deleted in format_checks(ctx.format)) or ctx.unchanged(key, version, deleted)
        ):
            return False
    return True


def effects(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.EFFECTS reads commands time: apply the writes, or reply null if a key that was read has changed.
    From format 9 on, also reply null if `time` is ahead of the replicated clock.
    """
    try:
        reads, commands = _decode_reads(args[1]), _decode_commands(args[2])
        run_ms = integer(args[3])
    except msgspec.MsgspecError:
        raise CommandError(b"ERR malformed effects") from None
    tried_ms = min(run_ms, ctx.now_ms)
    ctx.prefetch([read[0] for read in reads])
    if ctx.format >= WITH_SCRIPT_CLOCKS:
        # A run that was ahead of the log's time may have seen keys expire too early.
        current = run_ms <= ctx.now_ms and are_current(ctx, reads, tried_ms)
    else:
        current = all(ctx.unchanged(*read) for read in reads)
    ctx.validations.append((reads, current))
    if not current:
        return ctx.null_array
    if not run_ms and commands and commands[0][:1] == [b"EXISTS"]:  # See `encode_marker`.
        ctx.deletions.on_marker(commands[0][-1])
    execute_as_of(ctx, commands, tried_ms)
    return OK


def execute_as_of(
    ctx: CommandContext, commands: Sequence[list[bytes]], tried_ms: int, min_format: int = 0
) -> None:
    """Execute commands as of the time of their speculative run, so that they give the same result.
    `min_format` is the format of that run, if it can be newer than the current log entry's.
    """
    if ctx.before_transaction:
        ctx.before_transaction(commands)
    # They were within the work limits when they ran, so the rest of this entry must not count against them.
    made, visited, left, now_ms = ctx.generated_bytes, ctx.scanned_count, ctx.reply_budget, ctx.now_ms
    ctx.generated_bytes = ctx.scanned_count = 0
    ctx.now_ms = tried_ms  # Keys that were unexpired in the speculative run must be unexpired here.
    limits, entry_format, max_elements = ctx.limits, ctx.format, ctx.logged_max_elements
    ctx.logged_max_elements = sys.maxsize
    ctx.format, ctx.inside_effects = max(entry_format, min_format), True
    if ctx.format >= WITH_LONG_SCRIPTS:
        ctx.limits = limits.for_checked_writes()
    changes, reported = ctx.changes, None
    try:
        if changes.enabled and commands and commands[0][:1] == [REPORT]:
            reported = reported_commands(ctx, commands[0])
            changes.hold()
        for each in commands:
            ctx.reply_budget = 1
            ctx.execute(ctx, each)
    finally:
        if reported is not None:
            changes.release(reported)
        ctx.limits, ctx.format, ctx.inside_effects = limits, entry_format, False
        ctx.logged_max_elements = max_elements
    ctx.now_ms, ctx.reply_budget = now_ms, left
    if entry_format >= WITH_WHOLE_REQUESTS:
        ctx.add_finished_work(made, visited)
    else:
        ctx.generated_bytes = max(made, ctx.generated_bytes)
        ctx.scanned_count = max(visited, ctx.scanned_count)


# fmt: off
COMMANDS = (
    command(
        "COMITY.EFFECTS reads commands time", 4, "write internal", effects, "scripting", "7.0.0",
        "Commit the writes of a speculative run", min_format=WITH_COLLECTIONS,
    ),
)
# fmt: on
