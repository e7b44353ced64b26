"""The fast path of `redis.call`, for ordinary commands. Scripts spend most of their time there."""

from __future__ import annotations

from collections.abc import Callable, Collection

from comity.formats.versions import WITH_REDIS_8_COMMANDS
from comity.store.command import Apply, Command
from comity.store.command_table import SINGLE_KEY_COMMANDS, TABLE
from comity.store.compat import replies
from comity.store.errors import CommandError
from comity.store.execution import ENVIRONMENT_ERRORS, INTERNAL_ERROR, execute
from comity.store.scripts.list_shortcuts import move_tail_to_head
from comity.store.scripts.lua import Call, Reply
from comity.store.scripts.overlay import (
    COMMANDS_READING_UNDECLARED_KEYS,
    MAX_SHORTCUT_BYTES,
    NONDETERMINISTIC_COMMANDS,
    UNCHANGED,
    Overlay,
)
from comity.store.scripts.shortcuts import MAX_REPLY_BYTES, SHORTCUTS, Shortcut

_ORDINARY_FLAGS = frozenset(
    {"write", "readonly", "fast", "denyoom", "unpredictable", "removes", "basic", "per_key"}
)
"""The flags that need no special handling in a script."""

_NO_OP_REPLIES: dict[bytes, tuple[bytes, ...]] = {
    **dict.fromkeys(
        b"DEL UNLINK LREM SADD SREM XDEL XTRIM ZREM ZREMRANGEBYRANK ZREMRANGEBYSCORE".split(), (replies.ZERO,)
    ),
    **dict.fromkeys((b"LMOVE", b"LPOP", b"RPOP", b"RPOPLPUSH"), (b"$-1\r\n", b"*-1\r\n", b"_\r\n")),
    **dict.fromkeys((b"ZPOPMIN", b"ZPOPMAX"), (b"*0\r\n",)),
}
"""The replies with which a write says that it changed nothing. Such a write need not be replicated, because
its key is validated at commit like any key that was read.
"""

_KEY_LISTS = frozenset({b"DEL", b"UNLINK", b"EXISTS"})
"""Commands whose arguments are all keys. With one argument, they are commands on one key."""

_MOVES = frozenset({b"LMOVE", b"RPOPLPUSH", b"SMOVE"})
"""Commands whose first two arguments are their keys."""

_ANY_NUMBER = (1 << 30) - 1
"""Stands for no limit on the number of arguments. Python compares larger integers more slowly."""

_Entry = tuple[Shortcut | None, int, int, bool, tuple[Apply, tuple[bytes, ...], bool]]
"""(shortcut, minimum and maximum argument count, whether it writes, (handler, `_NO_OP_REPLIES`, whether it
has two keys)).
"""


def _is_ordinary(command: Command) -> bool:
    """Return whether a command only needs its handler called."""
    return (
        (command.name in SINGLE_KEY_COMMANDS or command.name in _KEY_LISTS | _MOVES)
        and command.name not in {b"MOVE", *COMMANDS_READING_UNDECLARED_KEYS}
        and command.flags <= _ORDINARY_FLAGS
        and command.min_format < WITH_REDIS_8_COMMANDS
        and abs(command.arity) > 1
    )


def _entry(command: Command, shortcuts: Collection[bytes]) -> _Entry:
    name = command.name
    # A slow read goes through `execute`, which counts its work apart from that of the writes.
    apply = execute if command.flags.isdisjoint({"write", "fast"}) else command.apply
    max_args = 2 if name in _KEY_LISTS else command.arity if command.arity > 0 else _ANY_NUMBER
    return (
        SHORTCUTS[name] if name in shortcuts else None,
        abs(command.arity),
        max_args,
        "write" in command.flags,
        (apply, _NO_OP_REPLIES.get(name, ()), name in _MOVES),
    )


def _ordinary_commands(excluded: Collection[bytes], shortcuts: Collection[bytes]) -> dict[bytes, _Entry]:
    """Return the entries of the ordinary commands, by spelling."""
    return {
        spelling: _entry(command, shortcuts)
        for name, command in TABLE.items()
        if _is_ordinary(command) and name not in excluded
        for spelling in (name, name.lower())
    }


_COMMANDS_BEFORE_FORMAT_9 = _ordinary_commands(NONDETERMINISTIC_COMMANDS, ())
_COMMANDS = _ordinary_commands(NONDETERMINISTIC_COMMANDS - {b"XADD"}, SHORTCUTS)
"""From format 9 on, replicas apply the writes as of the time of the run, so XADD generates the same ID."""
_LONG_SCRIPT_COMMANDS = _ordinary_commands(
    NONDETERMINISTIC_COMMANDS - {b"XADD"}, [name for name in SHORTCUTS if "write" not in TABLE[name].flags]
)
"""A long script defers no writes, because executing them all at once would overrun a slice."""


def with_fast_path(
    call: Call,
    overlay: Overlay,
    max_written_bytes: int,
    owns_key: Callable[[bytes], bool] | None,
    is_long: bool = False,
) -> Call:
    """Return a function that runs ordinary commands directly on `overlay`, and passes all others to `call`.

    `call` also gets every command that has to be rejected, so that errors have one source. `owns_key` says
    whether a key is in the overlay's group; None means that all are. A `max_written_bytes` of 0 leaves all
    writes to `call`. `is_long` says whether the script runs in slices.
    """
    commands = _LONG_SCRIPT_COMMANDS if is_long else _COMMANDS
    if overlay.format < WITH_REDIS_8_COMMANDS:
        commands = _COMMANDS_BEFORE_FORMAT_9
    if overlay.limits.answer_bytes < MAX_REPLY_BYTES:
        commands = {}
    touch, drafts = overlay.touched_keys.add, overlay.drafts

    def fast_call(args: list[bytes]) -> Reply:
        nonlocal commands
        entry = commands.get(args[0])
        if entry is None:
            if args[0].upper() == b"SELECT":
                commands = {}  # Later keys may be in another database.
            return call(args)
        shortcut, min_args, max_args, writes, handling = entry
        if not min_args <= len(args) <= max_args or overlay.revalidates:
            return call(args)
        key, size = args[1], 0
        if owns_key and not (owns_key(key) and (not handling[2] or owns_key(args[2]))):
            return call(args)
        if writes:
            size = len(b"".join(args))
            if (written_bytes := overlay.written_bytes + size) > max_written_bytes:
                return call(args)
            overlay.written_bytes = written_bytes
        touch(key)
        if shortcut and size <= MAX_SHORTCUT_BYTES and overlay.protocol == 2:
            if (draft := drafts.get(key)) is None:
                draft = overlay.open_draft(key)
            try:
                reply = shortcut(draft, args)
            except CommandError:
                reply = None
            if reply is not None:
                if writes and reply is not UNCHANGED:
                    draft.writes.append(args)
                    overlay.effects.append(args)
                return reply
        apply, no_op_replies, has_two_keys = handling
        if has_two_keys:
            touch(args[2])
            may_defer = commands is _COMMANDS and overlay.protocol == 2 and args[0].upper() == b"RPOPLPUSH"
            if may_defer and (reply := move_tail_to_head(overlay, args)):
                return reply
            if args[2] in drafts:
                overlay.settle(args[2])
        if key in drafts:
            overlay.settle(key)
        try:
            reply = apply(overlay, args)
        except CommandError as error:
            return overlay.error_reply(error)
        except ENVIRONMENT_ERRORS:
            raise
        except Exception:  # noqa: BLE001 - one command is no reason to stop
            return INTERNAL_ERROR
        if writes and reply[0] != 45 and reply not in no_op_replies:  # 45 is b"-"
            overlay.effects.append(args)
        return reply

    return fast_call
