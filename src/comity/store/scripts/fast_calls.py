"""The fast path of `redis.call`, for ordinary commands on one key. Scripts spend most of their time there."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection

from comity.formats.versions import WITH_DATABASES
from comity.store import replies
from comity.store.command import Command
from comity.store.command_table import SINGLE_KEY_COMMANDS, TABLE
from comity.store.context import CommandContext
from comity.store.errors import CommandError
from comity.store.execution import ENVIRONMENT_ERRORS, INTERNAL_ERROR, execute
from comity.store.scripts.direct_reads import DIRECT_READS, MAX_REPLY_BYTES
from comity.store.scripts.lua import Call, Reply
from comity.store.scripts.overlay import COMMANDS_READING_UNDECLARED_KEYS, NONDETERMINISTIC_COMMANDS, Overlay
from comity.store.types.elements import member_key
from comity.store.types.sorted_sets.changes import zadd
from comity.store.values.value import SORTED_SET

_ORDINARY_FLAGS = frozenset(
    {"write", "readonly", "fast", "denyoom", "elements", "removes", "basic", "per_key"}
)
"""The flags that need no special handling in a script."""


_UNCHANGED = b":00\r\n"
"""The integer 0, spelled so that it differs from the reply to a ZADD that has changed a score."""

_NO_OP_REPLIES: dict[bytes, tuple[bytes, ...]] = {
    **dict.fromkeys(
        b"DEL UNLINK LREM SADD SREM XDEL XTRIM ZREM ZREMRANGEBYRANK ZREMRANGEBYSCORE".split(), (replies.ZERO,)
    ),
    **dict.fromkeys((b"LPOP", b"RPOP"), (b"$-1\r\n", b"*-1\r\n", b"_\r\n")),
    **dict.fromkeys((b"ZPOPMIN", b"ZPOPMAX"), (b"*0\r\n",)),
    b"ZADD": (_UNCHANGED,),
}
"""The replies with which a write says that it changed nothing. Such a write need not be replicated, because
its key is validated at commit like any key that was read.
"""

_KEY_LISTS = frozenset({b"DEL", b"UNLINK", b"EXISTS"})
"""Commands whose arguments are all keys. With one argument, they are commands on one key."""

_Entry = tuple[Callable[[CommandContext, list[bytes]], Reply], int, int, bool, tuple[bytes, ...]]
"""(handler, minimum argument count, maximum argument count, whether it writes, `_NO_OP_REPLIES`)."""


def _is_ordinary(command: Command) -> bool:
    """Return whether a command only needs its handler called."""
    return (
        (command.name in SINGLE_KEY_COMMANDS or command.name in _KEY_LISTS)
        and command.name not in {b"MOVE", *COMMANDS_READING_UNDECLARED_KEYS}
        and command.flags <= _ORDINARY_FLAGS
        and abs(command.arity) > 1
    )


def _zadd(ctx: CommandContext, args: list[bytes]) -> bytes:
    """Execute ZADD, but reply `_UNCHANGED` if it repeats a score of 0, as for a job queue's marker."""
    if args[2] == b"0" and len(args) == 4:
        value = ctx.value(args[1], SORTED_SET)
        if value is not None and repr(value.trees[0].get(member_key(args[3]))) == "0.0":  # Not -0.0.
            return _UNCHANGED
    return zadd(ctx, args)


_SCRIPT_HANDLERS = {**DIRECT_READS, b"ZADD": _zadd}


def _entry(command: Command) -> _Entry:
    # A slow read goes through `execute`, which counts its work apart from that of the writes.
    apply = execute if command.flags.isdisjoint({"write", "fast"}) else command.apply
    max_args = 2 if command.name in _KEY_LISTS else command.arity if command.arity > 0 else sys.maxsize
    handler = _SCRIPT_HANDLERS.get(command.name, apply)
    return (
        handler,
        abs(command.arity),
        max_args,
        "write" in command.flags,
        _NO_OP_REPLIES.get(command.name, ()),
    )


def _ordinary_commands(excluded: Collection[bytes]) -> dict[bytes, _Entry]:
    """Return the entries of the ordinary commands, by spelling."""
    return {
        spelling: _entry(command)
        for name, command in TABLE.items()
        if _is_ordinary(command) and name not in excluded
        for spelling in (name, name.lower())
    }


_COMMANDS_BEFORE_FORMAT_9 = _ordinary_commands(NONDETERMINISTIC_COMMANDS)
_COMMANDS = _ordinary_commands(NONDETERMINISTIC_COMMANDS - {b"XADD"})
"""From format 9 on, replicas apply the writes as of the time of the run, so XADD generates the same ID."""


def with_fast_path(
    call: Call, overlay: Overlay, max_written_bytes: int, owns_key: Callable[[bytes], bool] | None
) -> Call:
    """Return a function that runs ordinary commands directly on `overlay`, and passes all others to `call`.

    `call` also gets every command that has to be rejected, so that errors have one source. `owns_key` says
    whether a key is in the overlay's group; None means that all are. A `max_written_bytes` of 0 leaves all
    writes to `call`.
    """
    commands = _COMMANDS if overlay.format >= WITH_DATABASES else _COMMANDS_BEFORE_FORMAT_9
    if overlay.reply_bytes_left <= 0 or overlay.limits.answer_bytes < MAX_REPLY_BYTES:
        commands = {}
    touch = overlay.touched_keys.add

    def fast_call(args: list[bytes]) -> Reply:
        nonlocal commands
        entry = commands.get(args[0])
        if entry is None:
            if args[0].upper() == b"SELECT":
                commands = {}  # Later keys may be in another database.
            return call(args)
        apply, min_args, max_args, writes, no_op_replies = entry
        if (
            not min_args <= len(args) <= max_args
            or overlay.revalidates
            or (owns_key and not owns_key(args[1]))
        ):
            return call(args)
        if writes:
            written_bytes = overlay.written_bytes
            for word in args:
                written_bytes += len(word)
            if written_bytes > max_written_bytes:
                return call(args)
            overlay.written_bytes = written_bytes
        touch(args[1])
        overlay.reply_budget = overlay.reply_bytes_left
        try:
            reply = apply(overlay, args)
        except CommandError as error:
            return replies.error(error.text)
        except ENVIRONMENT_ERRORS:
            raise
        except Exception:  # noqa: BLE001 - one command is no reason to stop
            return INTERNAL_ERROR
        if writes and reply[0] != 45 and reply not in no_op_replies:  # 45 is b"-"
            overlay.effects.append(args)
        return reply

    return fast_call
