"""Finds the long reads among commands that are about to be logged, where nothing could interrupt them.

No command estimates its cost, so the reads of large keys are tried on the applied state, and their replies
are discarded. The result only chooses a path. Either path gives a correct reply.
"""

from collections.abc import Sequence
from operator import itemgetter, methodcaller

from comity.store.command_table import TABLE, keys_of, stores_nothing
from comity.store.machine.long_read import can_read_view
from comity.store.machine.state_machine import StateMachine
from comity.store.state.context import CommandContext
from comity.store.values.value import Value

LARGE_ELEMENTS, LARGE_BYTES = 4096, 512 << 10
"""A read is tried if its arguments, a key that it names, or the keys that it lists, reach either size."""
MAX_TRIAL_BYTES = 1 << 20
"""Once short reads have produced this much, or done as much work, the next one counts as long."""

_READS = {
    name: command
    for name, command in TABLE.items()
    if can_read_view([name])
    and ("stores" in command.flags or command.flags.isdisjoint(("write", "connection", "script")))
}
SLOW_READS = frozenset(name for name, command in _READS.items() if "fast" not in command.flags)
"""The commands that may only read, and whose time may grow with the data."""

_name_of, _upper = itemgetter(0), methodcaller("upper")


def count_before_long_read(machine: StateMachine, commands: Sequence[list[bytes]]) -> int:
    """Return the position of the first long read among valid commands, or else their number."""
    if (
        SLOW_READS.isdisjoint(map(_upper, map(_name_of, commands)))
        and max(map(len, commands)) < LARGE_ELEMENTS
    ):
        return len(commands)
    state = machine.context
    positions = [at for at, args in enumerate(commands) if _may_be_long(state, args)]
    if not positions:
        return len(commands)
    tracker, machine.access_tracker = machine.access_tracker, None  # A trial is no use of a key.
    try:
        replies, _ = machine.try_read([commands[at] for at in positions], 2, 0, MAX_TRIAL_BYTES)
    finally:
        machine.access_tracker = tracker
    return positions[len(replies)] if len(replies) < len(positions) else len(commands)


def _may_be_long(state: CommandContext, args: list[bytes]) -> bool:
    command = _READS.get(args[0].upper())
    if command is None or ("stores" in command.flags and not stores_nothing(args)):
        return False
    if len(args) >= LARGE_ELEMENTS:
        return True
    if command.name not in SLOW_READS:
        return False
    if "lists_keys" in command.flags:
        return True  # Few keys may lie among many deleted ones.
    return any(_is_large(state, key) for key in keys_of(command, args))


def _is_large(state: CommandContext, key: bytes) -> bool:
    value = (state.dirty.get(key) or state.load(key))[0]
    return isinstance(value, Value) and (
        value.rows.content_bytes >= LARGE_BYTES or value.element_count >= LARGE_ELEMENTS
    )
