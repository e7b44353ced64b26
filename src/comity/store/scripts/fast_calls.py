"""The fast path of `redis.call`, for ordinary commands. Scripts spend most of their time there."""

from collections.abc import Callable

from comity.store.command import ALL_KEYS, TWO_KEYS, Apply, Command
from comity.store.command_table import SINGLE_KEY_COMMANDS, TABLE
from comity.store.errors import CommandError
from comity.store.execution import execute, execute_guarded
from comity.store.old_formats import WITH_REDIS_8_COMMANDS
from comity.store.script_forms import (
    MAX_DRAFT_BYTES,
    MAX_PREDICTED_REPLY_BYTES,
    NO_FORM,
    UNCHANGED,
    Predict,
    Reply,
    ScriptForm,
)
from comity.store.scripts.lua import Call
from comity.store.scripts.overlay import Overlay

_ORDINARY_FLAGS = frozenset(
    {"write", "readonly", "fast", "denyoom", "unpredictable", "removes", "basic", "per_key", "takes_work"}
)
"""The flags that need no special handling in a script."""

_ANY_NUMBER = (1 << 30) - 1
"""Stands for no limit on the number of arguments. Python compares larger integers more slowly."""

_Entry = tuple[Predict | None, int, int, bool, bool, Apply, ScriptForm]
"""(prediction, minimum and maximum argument count, whether it writes, whether it has two keys, handler,
script form).
"""


def _is_ordinary(command: Command) -> bool:
    """Return whether a command only needs its handler called. One with several keys must have a form."""
    has_known_keys = command.name in SINGLE_KEY_COMMANDS or (
        command.script is not NO_FORM and _key_positions(command) in (TWO_KEYS, ALL_KEYS)
    )
    return (
        has_known_keys
        and command.flags <= _ORDINARY_FLAGS
        and command.min_format < WITH_REDIS_8_COMMANDS
        and abs(command.arity) > 1
    )


def _key_positions(command: Command) -> tuple[int, int, int]:
    return command.first_key, command.last_key, command.step


def _entry(command: Command, predicts: bool) -> _Entry:
    form = command.script if predicts else command.script._replace(predict=None, predict_move=None)
    # A slow read goes through `execute`, which counts its work apart from that of the writes.
    apply = execute if command.flags.isdisjoint({"write", "fast"}) else command.apply
    keys = _key_positions(command)
    max_args = 2 if keys == ALL_KEYS else command.arity if command.arity > 0 else _ANY_NUMBER
    return form.predict, abs(command.arity), max_args, "write" in command.flags, keys == TWO_KEYS, apply, form


def _ordinary_commands(predicts: Callable[[Command], bool]) -> dict[bytes, _Entry]:
    """Return the entries of the ordinary commands, by spelling."""
    return {
        spelling: _entry(command, predicts(command))
        for name, command in TABLE.items()
        if _is_ordinary(command)
        for spelling in (name, name.lower())
    }


_COMMANDS = _ordinary_commands(lambda _: True)
_COMMANDS_BEFORE_FORMAT_9 = _ordinary_commands(lambda _: False)
_LONG_SCRIPT_COMMANDS = _ordinary_commands(lambda command: "write" not in command.flags)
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
    if overlay.limits.answer_bytes < MAX_PREDICTED_REPLY_BYTES:
        commands = {}
    touch, drafts = overlay.touched_keys.add, overlay.drafts

    def fast_call(args: list[bytes]) -> Reply:
        entry = commands.get(args[0])
        if entry is None:
            return call(args)
        predict, min_args, max_args, writes, has_two_keys, apply, form = entry
        if not min_args <= len(args) <= max_args or overlay.revalidates:
            return call(args)
        key, size = args[1], 0
        if owns_key and not (owns_key(key) and (not has_two_keys or owns_key(args[2]))):
            return call(args)
        if writes:
            size = len(b"".join(args))
            if (written_bytes := overlay.written_bytes + size) > max_written_bytes:
                return call(args)
            overlay.written_bytes = written_bytes
        touch(key)
        if predict and size <= MAX_DRAFT_BYTES and overlay.protocol == 2:
            if (draft := drafts.get(key)) is None:
                draft = overlay.open_draft(key)
            try:
                reply = predict(draft, args)
            except CommandError:
                reply = None
            if reply is not None:
                if writes and reply is not UNCHANGED:
                    draft.writes.append(args)
                    overlay.effects.append(args)
                return reply
        if has_two_keys:
            touch(args[2])
            if (
                form.predict_move
                and overlay.protocol == 2
                and (move := form.predict_move(overlay.open_draft, args))
            ):
                for half in move[1]:
                    drafts[half[1]].writes.append(half)
                overlay.effects += move[1]
                return move[0]
            if args[2] in drafts:
                overlay.settle(args[2])
        if key in drafts:
            overlay.settle(key)
        reply = execute_guarded(overlay, args, apply)
        if writes and reply[0] != 45 and reply not in form.unchanged_replies:  # 45 is b"-"
            overlay.effects += form.rewrite(args, reply, overlay.format) if form.rewrite else [args]
        return reply

    return fast_call
