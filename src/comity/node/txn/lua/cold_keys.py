"""Keeps scripts from waiting for a slow disk on the event loop.

A short script that lacks a record is discarded, and runs again once it has been fetched. A long script is
suspended before a command whose records are missing.
"""

from collections.abc import Callable
from functools import partial
from itertools import islice

from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.cold_reads import MAX_PIPELINED_COMMANDS
from comity.node.groups.log.read_ahead import Preparation
from comity.node.txn.lua.long_scripts import LongScript
from comity.node.txn.transaction import Transaction
from comity.store.machine.footprint import Footprint
from comity.store.script_forms import Reply
from comity.store.scripts.lua import Call
from comity.store.scripts.overlay import Overlay

UNCACHED = b"-TRYAGAIN the script needs data from the disk\r\n"
"""The `Overlay.abort_reason` of a run that lacked a record."""
MAX_RESTARTS = 100
"""A script that has been discarded this often becomes a long script."""


def declared_keys(txns: list[Transaction]) -> list[bytes]:
    """Return the keys that the transactions are known to access."""
    return sorted([each for txn in txns for each in txn.footprint if isinstance(each, bytes)])


def scout(group: LogReplicaBase, txn: Transaction) -> list[bytes]:
    """Return the records that a transaction lacks in a run that continues with placeholders."""
    state = group.machine.context
    overlay = Overlay(state)
    overlay.is_scouting = overlay.skips_uncached = overlay.is_caught_up = True
    overlay.begin_request()
    return state.rows.reader.attempt(partial(txn.execute, overlay))


def fetch_records(
    group: LogReplicaBase, txn: Transaction, missed: list[bytes], again: Callable[[], None]
) -> None:
    """Fetch what a transaction lacks, and the keys of the commands behind it. Then call `again`."""
    state, pipelined = group.machine.context, Footprint()
    pipelined.add_commands(state, islice(txn.request.connection.queue, MAX_PIPELINED_COMMANDS))
    txn.fetch = group.context.disk_reads.fetch(state, txn.fetch)
    txn.fetch.on_progress = partial(group.deadlines.on_progress, txn.request.arrived_ns)
    if txn.fetch.rounds >= MAX_RESTARTS:
        txn.is_long, txn.footprint = True, frozenset()
    txn.fetch.start(missed + state.missing_records(pipelined.keys), again)


def with_preparation(group: LogReplicaBase, script: LongScript, wake: Callable[[], None], call: Call) -> Call:
    """Wrap the function that executes a long script's commands. `wake` schedules its next slice."""

    def prepare_and_call(words: list[bytes]) -> Reply:
        if not group.context.has_slow_disk:
            return call(words)
        footprint = Footprint()
        footprint.add_commands(group.machine.context, [words])
        preparation = Preparation(group, footprint, wake)
        try:
            while not (script.interruption or preparation.advance()):
                script.end_slice()
            return script.interruption or call(words)
        finally:
            preparation.release()

    return prepare_and_call
