"""Opens a copy of what a group has stored, as a restart would, and sends it late and repeated requests."""

from collections.abc import Sequence

import msgspec

from comity.store.commands.two_phase import PREPARE
from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute
from comity.store.limits import StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.state.context import CommandContext
from comity.store.state.txn_table import TxnTable
from comity_selftest.state_checks.derived_state import find_stale_state
from comity_selftest.state_checks.groups import NO_WATCHES, Group
from comity_selftest.state_checks.images import Image, context_of, difference, image_of, unmetered
from comity_selftest.state_checks.steps import broken, run_counting

REPEATED_REQUESTS = 6
"""About how many requests of each kind are repeated."""
_NEW_TRANSACTION = msgspec.msgpack.encode(((0, 1, 1), []))
_NEWEST_CATALOGUE = b"%d" % (1 << 62)


def check_stored_state(group: Group, machine: StateMachine, flushed: Image, origins: Sequence[int]) -> None:
    """Check a machine's disk after a flush. `flushed` is the state that it had when the flush began."""
    with unmetered(machine):
        engine = MemoryEngine(dict(machine.engine.scan(*layout.group_range(machine.group))))
    limits = StoreLimits(replicated=machine.limits.replicated)
    copy = StateMachine(machine.group, engine, limits, ordered=machine.ordered)
    context = context_of(copy)
    if found := difference(image_of(copy, origins), flushed):
        broken("stored-state", f"a restart would change the {found}")
    if found := find_stale_state(context):
        broken("derived-state", f"after a restart, {found}")
    _check_locks(context)
    for args in _some([args for index, args in group.participant.finished if index <= copy.applied]):
        if _is_prepared(context, args[1], args):
            broken("transactions", "a late request would prepare a finished transaction again")
    for args in _some(list(group.requests.retries_at(copy.applied))):
        context.txns = TxnTable()
        context.reset_work_counters()
        if _is_retry_executed(context, args):
            broken("exactly-once", f"a retry would be executed again: {args!r:.300}")


def _some[Item](items: list[Item]) -> list[Item]:
    """Return the last item and evenly spaced earlier ones."""
    return items[:: -1 - len(items) // REPEATED_REQUESTS]


def _check_locks(context: CommandContext) -> None:
    for name, vote in context.txns.votes.items():
        for keys, writes in ((vote.reads, True), (vote.writes, False)):
            if not all(context.txns.blocks([key], writes=writes) for key in keys):
                broken("transactions", f"after a restart, {name} would lack a lock")


def _is_prepared(context: CommandContext, header: bytes, args: list[bytes]) -> bool:
    """Return whether a prepare request gets a new vote with writes, whatever its watches and its routing."""
    known = set(context.txns.votes)
    execute(context, [PREPARE, header, _NEWEST_CATALOGUE, NO_WATCHES, args[4]])
    return any(vote.effects for name, vote in context.txns.votes.items() if name not in known)


def _is_retry_executed(context: CommandContext, args: list[bytes]) -> bool:
    if args[0] == PREPARE:
        return _is_prepared(context, _NEW_TRANSACTION, args)
    return run_counting(execute, context, args)[1] > 0
