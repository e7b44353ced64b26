"""EVAL, EVALSHA, FCALL and SCRIPT, and transactions that contain scripts.

This module decides where a script runs: on the local replica of its group (`script_committer`), on keys
fetched from several groups (`cross_shard`), or on another node. `script_runner` executes it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial

from comity.node.clients.command_info import LOG, CommandInfo
from comity.node.clients.connection import REROUTED, ClientRequest, Connection
from comity.node.dispatch.blocking import BlockedClients
from comity.node.dispatch.local import Commands, Handler, ignoring_arguments
from comity.node.groups.base import GroupHandle
from comity.node.groups.local import LocalReplica
from comity.node.groups.peers import Peers
from comity.node.runtime.errors import HELD, MOVED
from comity.node.txn.cross_shard import CrossShardExecutor
from comity.node.txn.long_scripts import LongScripts
from comity.node.txn.publisher import ScriptPublisher
from comity.node.txn.script_committer import ScriptCommitter, reroute_if_moved
from comity.node.txn.script_pipeline import take_script
from comity.node.txn.script_runner import ScriptRunner
from comity.node.txn.speculation import SpeculativeRequest
from comity.replica import LINEARIZABLE
from comity.store.compat import replies
from comity.store.scripts.effects import Read
from comity.store.scripts.lua import (
    Program,
    ScriptError,
)

MAX_PROXIED_SCRIPTS = 64
"""The maximum number of pipelined scripts in one proxied request, where each carries its source."""


@dataclass(eq=False)
class ScriptExecutor(Commands):
    """The executor of Lua scripts and functions for this node's clients."""

    peers: Peers
    run_local: Callable[[Connection, CommandInfo, list[bytes]], bytes | None]
    """Runs a command that the node answers itself, such as PING."""
    cross_shard: CrossShardExecutor
    """Runs the scripts whose keys are in several groups."""
    publisher: ScriptPublisher
    library_sources: Callable[[], Mapping[str, bytes]]
    """Returns the source code of the cluster's function libraries, by name."""
    long_scripts: LongScripts
    blocked_clients: BlockedClients

    def __post_init__(self) -> None:
        common = self.context, self.clients, self.router, self.admission
        self.runner = runner = ScriptRunner(
            *common,
            self.peers,
            self.run_local,
            self.cross_shard.databases,
            self.publisher,
            self.library_sources,
            self.long_scripts,
            self.cross_shard.lease,
        )
        self.committer = ScriptCommitter(
            *common, runner, self.cross_shard, self.publisher, self.long_scripts, self.blocked_clients
        )
        self.lua, self.cache, self.functions = runner.lua, runner.cache, runner.functions
        self.handlers: dict[str, Handler] = {
            "script|load": self.cache.load,
            "script|exists": self.cache.exists,
            "script|flush": self.cache.flush,
            "script|kill": ignoring_arguments(lambda: self.long_scripts.kill(is_function=False)),
        }

    @property
    def has_pending_work(self) -> bool:
        """Whether a script may be runnable, so that `tick` should be called."""
        return bool(self.committer.dirty_groups)

    def tick(self) -> None:
        """Execute the runnable scripts, and propose their writes."""
        self.committer.tick()

    def submit(self, request: ClientRequest) -> None:
        """Handle EVAL, EVALSHA, FCALL and their read-only variants."""
        connection, info, args = request.connection, request.info, request.commands[0]
        if self.runner.awaits_lease(args):
            self.runner.lease.defer(connection, info, args, partial(self._start, request), is_required=True)
        elif self.runner.lacks_script(args) and self.peers.up:
            # Another node may have acknowledged SCRIPT LOAD. A round trip lets its copy arrive.
            self.runner.lease.defer(connection, info, args, partial(self._start, request), is_required=False)
        else:
            self._start(request)

    def _start(self, request: ClientRequest) -> None:
        connection, info, args = request.connection, request.info, request.commands[0]
        if connection.proxied_group == REROUTED:
            self.clients.answer(connection, MOVED)
            return
        group = self.router.tables[connection.database].route_command(info, args)
        try:
            script_call = self.runner.parse_call(args)
        except ScriptError as error:
            self.clients.answer(connection, replies.error(error.text))
            return
        program = script_call.program
        if group is self.router.multi_group_placeholder and self.cross_shard.is_enabled:
            execute = partial(self.runner.evaluate, group, connection, script_call)
            requeue = partial(self.clients.requeue_commands, connection, [args], hold=True)
            keys = [(connection.database, key) for key in script_call.keys]
            self.cross_shard.begin(connection, info, keys, execute, requeue)
            return
        rejection = self.committer.rejection(group)
        if rejection is HELD:
            self.clients.hold(connection, args)
        elif rejection is not None:
            reroute_if_moved(connection, rejection)
            self.clients.answer(connection, rejection)
        elif not isinstance(group, LocalReplica):  # No local replica: proxy the script to one.
            whole = _with_source(args, program)
            proxied = ClientRequest(connection, group, info, LOG, LINEARIZABLE, [whole], self.context.now_ns)
            group.check_command(proxied, info, whole)
            self._add_pipelined_to_proxied(group, proxied)
            group.submit(proxied)
        else:
            execute = partial(self.runner.evaluate, group, connection, script_call)
            footprint = frozenset([connection.number, *script_call.keys] if script_call.keys else ())
            request = self.committer.new_request(connection, group, info, sum(map(len, args)))
            requeue = partial(self.clients.requeue_commands, connection, [args], hold=True)
            self.committer.submit(
                group.number, SpeculativeRequest(request, execute, footprint, requeue), args
            )

    def _add_pipelined_to_proxied(self, group: GroupHandle, proxied: ClientRequest) -> None:
        """Add the scripts that follow a proxied one on its connection to the same request."""
        connection = proxied.connection
        while proxied.count < MAX_PROXIED_SCRIPTS and (found := self.committer.peek_call(group, connection)):
            info, args, script_call = found
            whole = _with_source(args, script_call.program)
            if group.check_command(proxied, info, whole) is not None:
                return
            take_script(connection, info, sum(map(len, args)))
            proxied.commands.append(whole)
            proxied.count += 1

    def submit_transaction(
        self,
        connection: Connection,
        group: GroupHandle,
        info: CommandInfo,
        commands: list[list[bytes] | bytes],
        watches: Collection[Read],
        requeue: Callable[[], None],
    ) -> None:
        """Submit a MULTI/EXEC transaction that contains scripts.

        Each element of `commands` is a command or a reply that is already known. `requeue` is called if the
        keys migrate.
        """
        execute = partial(self.runner.run_transaction, group, connection, commands)
        size = sum([len(word) for given in commands for word in given if isinstance(word, bytes)])
        request = self.committer.new_request(connection, group, info, size)
        self.committer.submit(
            group.number,
            SpeculativeRequest(request, execute, frozenset(), requeue, tuple(watches)),
            [b"EXEC"],
        )


def _with_source(args: list[bytes], program: Program) -> list[bytes]:
    """Return a script command in a form that does not depend on the receiver's script cache."""
    if program.is_function:
        return args
    return [b"EVAL_RO" if args[0].upper().endswith(b"_RO") else b"EVAL", program.text, *args[2:]]
