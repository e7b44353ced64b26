"""Keeps a log entry from executing commands whose time has passed only in the log; see `absolute_times`.

A node rejects such a command before it is logged, but only if it knows that the log is ahead. It does not if
its replica has missed entries, or if the clocks are corrected after it has accepted the command. An entry
shows both times, because its stamp is the leader's clock.
"""

from collections.abc import Iterable, Iterator

import msgspec

from comity.store.commands.absolute_times import LOG_TIME_AHEAD, MAX_SKEW_MS, has_passed_time
from comity.store.commands.transactions import aborted_reply
from comity.store.commands.two_phase import PREPARE, withdrawn
from comity.store.execution import RejectedCommand
from comity.store.old_formats import WITH_PASSED_TIMES
from comity.store.payloads.batches import Batch
from comity.store.scripts.effects import EFFECTS
from comity.store.state.context import CommandContext


def without_passed_times(context: CommandContext, stamp_ms: int, batches: Iterable[Batch]) -> Iterator[Batch]:
    """Yield the batches of an entry, with such commands replaced. A stamp of 0 is no reading of a clock."""
    log_ms = context.now_ms
    is_ahead = context.format >= WITH_PASSED_TIMES and 0 < stamp_ms < log_ms - MAX_SKEW_MS
    for batch in batches:
        if is_ahead:
            commands = [_checked(args, stamp_ms, log_ms) for args in batch.commands]
            yield msgspec.structs.replace(batch, commands=commands)
        else:
            yield batch


def _checked(args: list[bytes], clock_ms: int, log_ms: int) -> list[bytes]:
    """Return the command, or one that has no effect. A script or a cross-shard transaction is then tried
    again, by which time its node can check it.
    """
    if len(args) == 4 and args[0] == EFFECTS:
        # A run at the corrected time has counted its relative TTLs from that time.
        has_run_behind = args[3].isdigit() and 0 < int(args[3][:20]) < log_ms - MAX_SKEW_MS
        if has_run_behind or has_passed_time(args, clock_ms, log_ms):
            return [*args[:3], b"%d" % (log_ms + 1)]  # A run that is ahead of the log is not committed.
        return args
    if not has_passed_time(args, clock_ms, log_ms):
        return args
    if args[0] == PREPARE:
        return withdrawn(args)
    return RejectedCommand(aborted_reply(LOG_TIME_AHEAD) if args[0] == b"EXEC" else LOG_TIME_AHEAD)
