"""Command dispatch inside the state machine: name lookup, arity checks and error handling."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from comity.store.command import Apply, Command, node_only
from comity.store.command_table import (
    INTERNAL,
    TABLE,
    arity_fits,
    find,
    keys_of,
    stores_nothing,
    unknown_command,
    wrong_arity,
)
from comity.store.commands.migration import IMPORT_PART
from comity.store.commands.once_receipts import RECEIPT
from comity.store.commands.patches import PATCH
from comity.store.commands.reports import REPORT
from comity.store.commands.transfers import ARRIVE, DEPART
from comity.store.commands.two_phase import KEEP
from comity.store.compat import replies
from comity.store.errors import CommandError, StoreError
from comity.store.errors import ReadAbandoned as ReadAbandoned  # noqa: PLC0414
from comity.store.limits import MIN_COUNTED_REPLY_BYTES, REPLY_BYTES_PER_SCANNED_KEY
from comity.store.old_formats import WITH_INTERNAL_ARITY_ERRORS, WITH_WHOLE_REQUESTS
from comity.store.state.context import CommandContext

_EMPTY_COMMAND = b"-ERR empty command\r\n"
_CANNOT_NEST = b"-ERR '%b' cannot be inside another command\r\n"
_NOT_A_READ = b"-ERR '%b' is not a read\r\n"
READ_REPLY_TOO_LARGE = (
    b"-TRYAGAIN more was asked for at once than is kept in memory: this was not read; ask again, with fewer "
    b"commands between two writes or in a transaction\r\n"
)
POSTPONED = b"-TRYAGAIN earlier commands have used up this log entry: nothing was done; try again\r\n"
"""The reply to a command past the end of a budget, if the node cannot carry it over to a later entry."""
_UNBOUNDED = 1 << 62

INTERNAL_ERROR = (
    b"-ERR this command failed in a way nobody expected, and may have been carried out in part\r\n"
)

ENVIRONMENT_ERRORS = (MemoryError, OSError, StoreError)
"""Exceptions that can occur on one replica and not on another, and so must not become replies."""

FailureHandler = Callable[[list[bytes], Exception], bytes]
"""Returns the reply to a command that raised an unexpected exception, or re-raises an environment error."""

_DispatchEntry = tuple[Apply, int, int, bool]
"""(handler, minimum argument count, maximum argument count, whether the command writes)."""


class RejectedCommand(list[bytes]):
    """Takes the place of a logged command that only gets `reply`. It is empty, so it has no keys either."""

    def __init__(self, reply: bytes) -> None:
        super().__init__()
        self.reply = reply


class SliceEnded(BaseException):
    """Raised from `CommandContext.before_slow_read` to leave the remaining reads of a batch for later."""


def _dispatch_table(commands: list[tuple[bytes, Command]]) -> dict[bytes, _DispatchEntry]:
    found = {}
    for name, command in commands:
        min_args = abs(command.arity)
        max_args = min_args if command.arity > 0 else _UNBOUNDED
        if name == b"EXEC":
            min_args, max_args = 3, 4  # the internal form
        changes = "write" in command.flags or name in (b"EXEC", b"CLIENT")
        for spelling in (name, name.lower(), name.capitalize()):
            found[spelling] = (command.apply, min_args, max_args, changes)
    return found


def _without_storing(command: Command) -> Command:
    """Return a command such as SORT with a handler that rejects the forms that write."""

    def apply(ctx: CommandContext, args: list[bytes]) -> bytes:
        return command.apply(ctx, args) if stores_nothing(args) else _NOT_A_READ % args[0].lower()

    return replace(command, apply=apply)


def _with_time_check(name: bytes, command: Command) -> tuple[bytes, Command]:
    """Make a read call `before_slow_read` first, unless it is fast."""
    if "fast" in command.flags:
        return name, command
    handler = command.apply

    def apply(ctx: CommandContext, args: list[bytes]) -> bytes:
        if ctx.before_slow_read:
            ctx.before_slow_read()
        return handler(ctx, args)

    return name, replace(command, apply=apply)


_UNKNOWN: _DispatchEntry = (node_only, 0, 0, False)
"""Stands in for a name that is not in a table. Its handler is never called."""
LOG_DISPATCH = _dispatch_table([*TABLE.items(), *INTERNAL.items()])
"""The handlers of all commands that a log entry may contain, by each common spelling of the name."""
READ_DISPATCH = _dispatch_table(
    [_with_time_check(*item) for item in (*TABLE.items(), *INTERNAL.items()) if "readonly" in item[1].flags]
    + [
        _with_time_check(name, _without_storing(entry))
        for name, entry in TABLE.items()
        if "stores" in entry.flags
    ]
)
"""The handlers of the commands that can run as reads, by each common spelling of the name."""


_NON_NESTABLE_COMMANDS = frozenset({b"EXEC", b"CLIENT", *INTERNAL}) - {
    IMPORT_PART,
    PATCH,
    KEEP,
    RECEIPT,
    REPORT,
    ARRIVE,
    DEPART,
}


def execute_batch(
    ctx: CommandContext, commands: Sequence[list[bytes]], answers: list[bytes], failed: FailureHandler
) -> None:
    """Execute the commands of a batch and append their replies to `answers`. Stop after the command that
    spends the log entry's budget.
    """
    is_watched = ctx.changes.enabled
    for args in commands:
        try:
            answer = execute(ctx, args)
        except Exception as error:  # noqa: BLE001 - an entry that stopped one replica would stop all
            answer = failed(args, error)
        ctx.reply_budget -= len(answer)
        answers.append(answer)
        if is_watched:
            ctx.changes.end_command(args)
        if ctx.is_budget_spent:
            return


def read_all(
    ctx: CommandContext,
    commands: Sequence[list[bytes]],
    left: int,
    failed: FailureHandler,
    answers: list[bytes],
) -> None:
    """Execute read commands and append their replies to `answers`. Stop early once the reply bytes, plus a
    byte equivalent for each key scanned, reach the limit `left`.
    """
    append = answers.append
    entry_of = READ_DISPATCH.get
    for args in commands:
        entry = entry_of(args[0]) or entry_of(args[0].upper()) if args else None
        if entry is None or not entry[1] <= len(args) <= entry[2]:
            answer = invalid_read_reply(args)
        else:
            try:
                answer = entry[0](ctx, args)
            except CommandError as error:
                answer = replies.error(error.text)
            except Exception as error:  # noqa: BLE001 - one client's read is no reason to stop
                answer = failed(args, error)
        append(answer)
        left -= len(answer)
        if left <= ctx.scanned_count * REPLY_BYTES_PER_SCANNED_KEY:
            break


def execute(ctx: CommandContext, args: list[bytes]) -> bytes:
    """Execute one command and return its reply, which may be an error.

    Every replica executes a logged read, so that all agree on where the entry's budget ends. Before format
    10, a read is skipped without a reply budget, which is 0 on replicas that do not reply to the client.
    """
    if not args:
        return args.reply if isinstance(args, RejectedCommand) else _EMPTY_COMMAND
    entry = LOG_DISPATCH.get(args[0]) or LOG_DISPATCH.get(args[0].upper())
    if entry is None:
        return unknown_command(args)
    if not entry[1] <= len(args) <= entry[2]:
        if ctx.format < WITH_INTERNAL_ARITY_ERRORS and find(args[0]) is None:
            # Older releases abandon the enclosing command here, and their entries must replay the same way.
            raise ValueError("an internal command has the wrong number of arguments")
        return _wrong_arity(args)
    if entry[3]:
        try:
            return entry[0](ctx, args)
        except CommandError as error:
            return ctx.error_reply(error)
    if ctx.format >= WITH_WHOLE_REQUESTS:
        answer = _call_handler(ctx, entry[0], args)
        if len(answer) >= MIN_COUNTED_REPLY_BYTES:
            ctx.add_finished_work(len(answer), 0)
        return answer
    if ctx.reply_budget <= 0:
        return READ_REPLY_TOO_LARGE
    if ctx.inside_client_once:
        return _call_handler(ctx, entry[0], args)
    counters = ctx.random_counter, ctx.generated_bytes, ctx.scanned_count
    ctx.random_counter, ctx.generated_bytes, ctx.scanned_count = ctx.read_counters
    answer = _call_handler(ctx, entry[0], args)
    ctx.read_counters = ctx.random_counter, ctx.generated_bytes, ctx.scanned_count
    ctx.random_counter, ctx.generated_bytes, ctx.scanned_count = counters
    return answer


def _call_handler(ctx: CommandContext, apply: Apply, args: list[bytes]) -> bytes:
    try:
        return apply(ctx, args)
    except CommandError as error:
        return ctx.error_reply(error)


def execute_nested(ctx: CommandContext, args: list[bytes]) -> bytes:
    """Execute a command nested in another. Reject EXEC, CLIENT and most internal commands."""
    if args and args[0].upper() in _NON_NESTABLE_COMMANDS:
        return _CANNOT_NEST % args[0].lower()
    answer = execute(ctx, args)
    if ctx.changes.enabled:
        ctx.changes.end_command(args)
    return answer


def keys_in(args: list[bytes], cluster_format: int) -> list[bytes]:
    """Return the keys of a logged command. An unknown or malformed command has none."""
    entry = find(args[0])
    return keys_of(entry, args, cluster_format) if entry is not None and arity_fits(entry, len(args)) else []


def _wrong_arity(args: list[bytes]) -> bytes:
    return wrong_arity(find(args[0]) or INTERNAL[args[0].upper()])


def invalid_read_reply(args: list[bytes]) -> bytes:
    """Return the error reply for a command that is not a well-formed read."""
    if not args:
        return _EMPTY_COMMAND
    if find(args[0]) is None:
        return unknown_command(args)
    return _wrong_arity(args) if args[0].upper() in READ_DISPATCH else _NOT_A_READ % args[0].lower()


def execute_guarded(ctx: CommandContext, args: list[bytes], apply: Apply | None = None) -> bytes:
    """Execute a command, turning every exception but an environment error into an error reply.

    If the command is a write whose handler is known, pass that as `apply` to skip the lookup.
    """
    try:
        return execute(ctx, args) if apply is None else apply(ctx, args)
    except CommandError as error:
        return ctx.error_reply(error)
    except ENVIRONMENT_ERRORS:
        raise
    except Exception:  # noqa: BLE001 - one command is no reason to stop
        return INTERNAL_ERROR
