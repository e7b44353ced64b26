"""The fast path of `redis.call`, for ordinary commands on one key. Scripts spend most of their time there."""

from __future__ import annotations

import sys
from collections.abc import Callable

from comity.store import replies
from comity.store.command import Apply, Command
from comity.store.command_table import SINGLE_KEY_COMMANDS, TABLE
from comity.store.errors import CommandError
from comity.store.execution import ENVIRONMENT_ERRORS, INTERNAL_ERROR
from comity.store.scripts.lua import Call
from comity.store.scripts.overlay import COMMANDS_READING_UNDECLARED_KEYS, NONDETERMINISTIC_COMMANDS, Overlay

_ORDINARY_FLAGS = frozenset(
    {"write", "readonly", "fast", "denyoom", "elements", "removes", "basic", "per_key"}
)
"""The flags that need no special handling in a script."""


def _is_ordinary(command: Command) -> bool:
    """Return whether a command only needs its handler called. A slow read also has its work counted."""
    return (
        command.name in SINGLE_KEY_COMMANDS
        and command.name not in {b"MOVE", *NONDETERMINISTIC_COMMANDS, *COMMANDS_READING_UNDECLARED_KEYS}
        and command.flags <= _ORDINARY_FLAGS
        and not command.flags.isdisjoint({"write", "fast"})
        and abs(command.arity) > 1
    )


_ORDINARY_COMMANDS: dict[bytes, tuple[Apply, int, int, bool]] = {
    spelling: (
        command.apply,
        abs(command.arity),
        command.arity if command.arity > 0 else sys.maxsize,
        "write" in command.flags,
    )
    for name, command in TABLE.items()
    if _is_ordinary(command)
    for spelling in (name, name.lower())
}
"""(handler, minimum argument count, maximum argument count, whether the command writes), by spelling."""


def with_fast_path(
    call: Call, overlay: Overlay, max_written_bytes: int, owns_key: Callable[[bytes], bool] | None
) -> Call:
    """Return a function that runs ordinary commands directly on `overlay`, and passes all others to `call`.

    `call` also gets every command that has to be rejected, so that errors have one source. `owns_key` says
    whether a key is in the overlay's group; None means that all are. A `max_written_bytes` of 0 leaves all
    writes to `call`.
    """
    commands = _ORDINARY_COMMANDS if overlay.reply_bytes_left > 0 else {}
    touch = overlay.touched_keys.add

    def fast_call(args: list[bytes]) -> bytes:
        nonlocal commands
        entry = commands.get(args[0])
        if entry is None:
            if args[0].upper() == b"SELECT":
                commands = {}  # Later keys may be in another database.
            return call(args)
        apply, min_args, max_args, writes = entry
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
        if writes and reply[0] != 45:  # b"-"
            overlay.effects.append(args)
        return reply

    return fast_call
