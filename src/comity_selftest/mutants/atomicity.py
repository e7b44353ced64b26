"""Mutants of transactions, scripts and pipelines, most of them bugs that a release has had. None has a
scenario: the generated workload has to find them.
"""

from collections.abc import Callable
from typing import Any

import hiredis

from comity.formats.resp import OK
from comity.node.clients.command_info import LOG, READ
from comity.node.clients.connection import Connection
from comity.node.dispatch import catalogue_lease, dispatcher
from comity.node.dispatch.catalogue_lease import CatalogueLease
from comity.node.groups.base import GroupHandle
from comity.node.txn.lua.memory import OomCheck
from comity.node.txn.route.multi_key import MultiKeyRouter
from comity.node.txn.validate import read_only, read_sets
from comity.simulator.mutants.mutation import Mutant, Replacement, always
from comity.store.command import Command
from comity.store.command_table import keys_of
from comity.store.commands import two_phase
from comity.store.errors import CommandError
from comity.store.scripts.effects import Read
from comity.store.scripts.lua import Lua
from comity.store.scripts.overlay import Overlay
from comity.store.state.context import CommandContext

_are_unchanged = vars(two_phase)["_are_unchanged"]


def fail_past_budget(self: CommandContext, error: bytes) -> None:
    """Fail the command that finds the log entry's budget spent."""
    raise CommandError(error)


def parse_with_shared_reader(self: Lua, reply: bytes) -> Any:
    """Keep one parser for all scripts, with whatever an earlier reply has left in it."""
    reader = vars(self).setdefault("shared_reader", hiredis.Reader())
    reader.feed(reply)
    return reader.gets()


def pipeline_behind_exec(self: Connection, group_id: int, kind: int) -> bool:
    """Let a command start while the EXEC before it may still be requeued."""
    return (
        (not self.runs_alone or self.last_command == "exec")
        and self.original_command is None
        and group_id == self.group_id
        and (self.has_joinable_reads if kind == READ else self.mode == LOG)
    )


def check_memory_at_every_write(self: OomCheck, command: Command, args: list[bytes]) -> bytes | None:
    """Reject a write at `maxmemory` even if the script has written before."""
    return self.oom_error(keys_of(command, args)) if "denyoom" in command.flags else None


def accept_reads_unchecked(group: GroupHandle, reads: list[Read], done: Callable[[bytes], None]) -> None:
    """Report a script's reads as current without asking the leader."""
    done(OK)


def check_and_forget_watches(ctx: CommandContext, watches: list[Read]) -> bool:
    """Validate the watched keys of a prepare, and then leave none for it to lock."""
    are_unchanged: bool = _are_unchanged(ctx, watches)
    watches.clear()
    return are_unchanged


def _mutant(name: str, wrong: str, rule: str, *replacements: Replacement) -> Mutant:
    return Mutant(name=name, wrong=wrong, rule=rule, replacements=replacements, workload="generated")


MUTANTS = (
    _mutant(
        "budget-fails-commands",
        "A command fails if earlier commands have spent the work budget of its log entry",
        "No reply depends on which requests share a log entry",
        (CommandContext, "on_budget_spent", fail_past_budget),
    ),
    _mutant(
        "budget-cuts-scripts",
        "A script's commands fail once the script has spent the work budget",
        "A script runs whole, or has no effect",
        (Overlay, "on_budget_spent", fail_past_budget),
    ),
    _mutant(
        "watch-misses-own-batch",
        "A transaction with a script ignores the writes of earlier scripts in its batch",
        "EXEC fails if a watched key has changed",
        (read_sets, "watches_writes", always(False)),
    ),
    _mutant(
        "scripts-share-parser",
        "The rest of a truncated reply stays in a parser that the next script uses",
        "No state outlives a script's run",
        (Lua, "_parse_reply", parse_with_shared_reader),
    ),
    _mutant(
        "command-joins-exec",
        "A command that is pipelined behind EXEC joins the transaction when that is retried",
        "A connection's commands run in order",
        (Connection, "can_pipeline", pipeline_behind_exec),
    ),
    _mutant(
        "oom-stops-script-halfway",
        "At maxmemory, a script's write fails after an earlier one has succeeded",
        "Memory is checked only at a script's first write",
        (OomCheck, "write_rejection", check_memory_at_every_write),
    ),
    _mutant(
        "script-lists-stale-keys",
        "KEYS and SCAN in a script are not validated at the commit",
        "A script's reads are current when its writes are applied",
        (Overlay, "_record_listing", always(None)),
    ),
    _mutant(
        "script-trusts-own-replica",
        "A script that writes nothing is answered from the local replica, which may be behind",
        "A script sees every write that was acknowledged before it began",
        (read_only, "validate", accept_reads_unchecked),
    ),
    _mutant(
        "watch-takes-no-lock",
        "A cross-shard transaction validates its watched keys, but does not lock them",
        "A watched key stays unchanged until the transaction is decided",
        (two_phase, "_are_unchanged", check_and_forget_watches),
    ),
    _mutant(
        "multi-key-in-parts",
        "Each shard executes its keys of an MGET or a DEL at another instant",
        "MGET, EXISTS, TOUCH, DEL and UNLINK are atomic across shards",
        (MultiKeyRouter, "_may_be_atomic", always(False)),
    ),
    _mutant(
        "pipeline-overtakes",
        "The shards execute their commands of a pipeline independently",
        "A connection's commands take effect in the order in which it sent them",
        (dispatcher, "is_unordered", always(True)),
    ),
    _mutant(
        "fcall-runs-replaced-code",
        "A node runs a function without knowing that its copy of the library is current",
        "FCALL runs the library of the last FUNCTION LOAD that has replied",
        (CatalogueLease, "check_and_renew", always(True)),
        (catalogue_lease, "EXPIRY_WAIT_NS", 0),
    ),
)
