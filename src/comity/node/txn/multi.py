"""MULTI, EXEC, DISCARD, WATCH and UNWATCH: optimistic transactions that are validated in the log.

WATCH reads the version of each key at a linearizable index. EXEC is replicated as one command that carries
those versions, and the state machine runs it only if none of them has changed, so validation and execution
are one atomic step on every replica. A node without a replica of the keyspace proxies both to a replica.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import starmap
from typing import cast

from comity.formats import resp
from comity.formats.versions import WITH_DATABASES, WITH_GROUP_LOCKS
from comity.node.clients.command_info import LOCAL, LOG, READ, CommandInfo
from comity.node.clients.connection import NO_EXECUTOR, NO_GROUP, ClientRequest, Connection
from comity.node.clients.manager import UNCOUNTED_INPUT_BYTES
from comity.node.dispatch.admission import client_once_error, is_client_once
from comity.node.dispatch.databases import CATALOGUE_ERRORS, Databases
from comity.node.dispatch.local import Commands, Handler
from comity.node.dispatch.removals import transaction_only_removes
from comity.node.dispatch.tracking import keys_read
from comity.node.groups.base import GroupHandle, RemoteGroup
from comity.node.groups.local import LocalReplica
from comity.node.runtime.errors import FORMAT_TOO_OLD, HELD, MOVED, OVERLOADED, TRANSIENT_PREFIXES
from comity.node.txn.coordinator import TxnCoordinator
from comity.node.txn.cross_shard import CrossShardExecutor
from comity.node.txn.databases import databases_of, groups_of_keyless_commands
from comity.node.txn.node_commands import (
    NestedNodeCommands,
    QueuedCommands,
    inline_loaded_scripts,
    queueing_error,
    runs_after_commit,
)
from comity.node.txn.read_only import ReadOnlyTxns
from comity.node.txn.script_pipeline import may_skip_dispatcher
from comity.node.txn.scripts import ScriptExecutor
from comity.replica import LINEARIZABLE
from comity.store.command_table import keys_of
from comity.store.commands.databases import names_database
from comity.store.commands.transactions import encode_exec
from comity.store.commands.two_phase import decode_versions_reply
from comity.store.scripts.database_overlay import DatabaseOverlay
from comity.store.scripts.effects import Read

ARGUMENT_OVERHEAD_BYTES = 50
"""The memory overhead of a queued argument, in addition to its length."""

_EXEC_SPELLINGS = frozenset({b"EXEC", b"exec"})
"""EXEC is left to the dispatcher without a lookup, which the dispatcher would repeat."""

QUEUED = b"+QUEUED\r\n"
ABORTED = b"-EXECABORT Transaction discarded because of previous errors.\r\n"
DISCARDED_BECAUSE = b"-EXECABORT Transaction discarded because of: "
WATCH_FAILED = b"-EXECABORT Transaction discarded because an earlier WATCH failed.\r\n"
LEADERLESS_UNSUPPORTED = (
    b"-ERR keyspace '%b' is leaderless and does not support transactions: nothing was done; use a "
    b"raft, chain or primary-backup keyspace\r\n"
)
SCRIPTS_NEED_REPLICA = (
    b"-ERR a transaction that contains scripts must run on a replica of the keyspace: nothing was "
    b"done; KEYSPACE INFO lists the replicas\r\n"
)
ALL_KEYS_UNSUPPORTED = (
    b"-CROSSSLOT a command on all keys can be in no transaction that spans keyspaces or shards: "
    b"nothing was done; send it separately\r\n"
)
UNSUPPORTED_IN_MULTI = b"-ERR '%b' is not supported in a transaction\r\n"
ONCE_UNSUPPORTED = (
    b"-ERR '%b' cannot be in a transaction with CLIENT ONCE, because it is a script or accesses "
    b"several keyspaces or shards: nothing was done\r\n"
)
TOO_LARGE = (
    b"-ERR transaction is too large: at most %d commands (comity-transaction-commands) and %d bytes "
    b"(client-query-buffer-limit) may be queued\r\n"
)


@dataclass(eq=False)
class MultiExec(Commands):
    """The executor of MULTI/EXEC transactions for all clients of one node."""

    run_local: Callable[[Connection, CommandInfo, list[bytes]], bytes | None]
    """Runs a command that the node answers itself, such as PING."""
    scripts: ScriptExecutor
    """Runs transactions that contain scripts."""
    coordinator: TxnCoordinator
    """Commits transactions whose keys are in several groups."""
    read_only: ReadOnlyTxns
    """Runs read-only transactions whose keys are in several groups."""
    cross_shard: CrossShardExecutor
    """Runs cross-shard transactions that contain a script, or a single command that spans groups."""
    node_commands: NestedNodeCommands
    """Runs a transaction's node commands after it has committed."""
    databases: Databases

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {
            "multi": _multi,
            "exec": _reject_without_multi,
            "discard": _reject_without_multi,
            "watch": self._watch,
            "unwatch": _unwatch,
        }

    def submit(self, request: ClientRequest) -> None:
        """Handle a command that arrives after MULTI: queue it, reject it, or end the transaction."""
        connection, info, args = request.connection, request.info, request.commands[0]
        if connection.exec_must_catch_up and _is_exec(info, args) and not connection.multi_failed:
            self.databases.catch_up_before_exec(request)
            return
        if info.name == "exec":
            reply = self._execute(connection, info)
        elif is_client_once(args) and len(args) == 5 and args[4].upper() == b"EXEC" and info.name == "client":
            reply = client_once_error(self.admission.command_index, [*args[:4], b"GET", b"key"])
            reply = reply or self._execute(
                connection, self.admission.command_index.by_name[b"EXEC"], once=args[2:4]
            )
        elif info.name == "discard":
            connection.discard_transaction()
            reply = resp.OK
        elif info.name == "multi":
            reply = resp.error("ERR MULTI calls can not be nested")
        elif info.name == "watch":
            reply = resp.error("ERR WATCH inside MULTI is not allowed")
        elif "skips_multi" in info.command.flags:
            reply = self.run_local(connection, info, args)
        elif (info.kind == LOCAL or connection.multi_late_changes) and (
            reply := queueing_error(connection, info, args)
        ):
            connection.multi_failed = True
        else:
            self.clients.answer(connection, self._queue(connection, info, args))
            if len(connection.queue) > 1:  # The last command is usually EXEC.
                self._queue_pipelined(connection)
            return
        if reply is not None:
            self.clients.answer(connection, reply)

    def _queue_pipelined(self, connection: Connection) -> None:
        """Queue the valid data commands that follow in a connection's input, without the dispatcher."""
        if (
            not may_skip_dispatcher(self.clients, connection)
            or connection.needs_acl_check
            or connection.multi_late_changes
            or connection.is_uncounted
            or connection.trace_parent is not None
            or not self.router.tables[connection.database].exists
        ):
            return
        queue, sampler = connection.queue, self.clients.sampler
        info_of, answer = self.admission.command_index.by_spelling.get, self.clients.answer
        # The dispatcher gets the command whose turn it is to be traced.
        while queue and sampler.countdown > 1 and not connection.deferred:
            args = queue[0]
            info = None if args[0] in _EXEC_SPELLINGS else info_of(args[0])
            if info is None or info.kind == LOCAL or not info.min_args <= len(args) <= info.max_args:
                return
            queue.popleft()
            info.calls += 1
            sampler.countdown -= 1
            connection.last_command = info.name
            answer(connection, self._queue(connection, info, args))

    def _queue(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes:
        queued, limits = connection.multi_commands, self.context.request_limits
        assert queued is not None
        if self._adds_data(info, args) and (rejection := self._oom_error(connection, info, args)):
            connection.multi_failed = True
            return rejection
        if self.context.script_rejections and (busy := self._busy_error(connection, info, args)):
            connection.multi_failed = True
            return busy
        size = sum(map(len, args)) + ARGUMENT_OVERHEAD_BYTES * len(args)
        before = connection.multi_bytes
        connection.multi_bytes += size
        connection.queue_bytes = max(0, connection.queue_bytes - size)
        if len(queued) >= limits.transaction_commands or connection.multi_bytes > limits.transaction_bytes:
            error = self._too_large_error()
        elif before >> 16 != connection.multi_bytes >> 16 and self.clients.exceeds_input_limit(connection):
            error = OVERLOADED
        else:
            queued.append((info, args))
            if info.all_databases and self.context.format >= WITH_DATABASES:
                connection.exec_must_catch_up = True
            if info.name == "select":
                if isinstance(index := self.databases.parse_index(connection, args[1]), int):
                    connection.multi_database = index
                elif index in CATALOGUE_ERRORS:
                    connection.exec_must_catch_up = True
            return QUEUED
        connection.multi_failed = True
        queued.clear()
        connection.multi_bytes = 0
        return error

    def _adds_data(self, info: CommandInfo, args: list[bytes]) -> bool:
        """Return whether `maxmemory` rejects a queued command before it runs."""
        return info.command.may_add(args) or (info.runs_script and self.scripts.runner.declares_growth(args))

    def _oom_error(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes | None:
        group = self._route(connection.next_database, info, args)
        if group is self.router.multi_group_placeholder:
            return self.cross_shard.oom_rejection(connection, info, args)
        return group.oom_rejection()

    def _busy_error(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes | None:
        """Return BUSY if a script on this node has kept a data command's group busy past the threshold."""
        if info.kind == LOCAL:
            return None
        group = self._route(connection.next_database, info, args)
        return self.context.script_rejections.get(group.number, (None,))[0]

    def _too_large_error(self) -> bytes:
        limits = self.context.request_limits
        return TOO_LARGE % (limits.transaction_commands, limits.transaction_bytes)

    def _execute(self, connection: Connection, info: CommandInfo, once: Sequence[bytes] = ()) -> bytes | None:
        """Handle EXEC: submit the queued commands as one replicated command, or as a cross-shard transaction.

        `once` holds the client ID and sequence number of CLIENT ONCE, which deduplicates retries. Such a
        transaction always uses two-phase commit, even within one group.
        """
        commands, watches = connection.multi_commands or [], connection.watches.copy()
        failed, is_unguarded = connection.multi_failed, connection.unconfirmed_watch is not None
        if connection.multi_bytes > UNCOUNTED_INPUT_BYTES and not failed:
            arguments = sum([len(args) for _, args in commands]) + len(watches)
            self.context.timeout_extension.expect_request(arguments, connection.multi_bytes)
        connection.discard_transaction()
        if failed:
            if self.context.script_rejections:
                for queued, args in commands:
                    if busy := self._busy_error(connection, queued, args):
                        return DISCARDED_BECAUSE + busy[1:]
            return ABORTED
        if is_unguarded:
            # A client with other watches retries after a null. Any other might take that for success.
            return resp.null_array(connection.protocol) if watches else WATCH_FAILED
        connection.executing_commands = commands
        self.node_commands.run_after_commit(connection, commands)
        databases = databases_of(self.databases, connection, commands)
        if watches or any(
            queued.kind != LOCAL or self.admission.is_valid_client_once(queued, args)
            for queued, args in commands
        ):
            reply = self._commit(connection, info, commands, databases, watches, once)
        else:  # No group takes part.
            resolved = self._resolve_local_commands(connection, commands, databases)
            reply = self._too_large_error() if resolved is None else resp.array(cast("list[bytes]", resolved))
        if reply is None or connection.reply_filter is None:
            return reply
        connection.add_outstanding(LOG, NO_GROUP)
        request = ClientRequest(connection, NO_EXECUTOR, info, LOG, "", [[b"EXEC"]], self.context.now_ns)
        self.clients.deliver([request], [reply])
        return None

    def _commit(
        self,
        connection: Connection,
        info: CommandInfo,
        commands: QueuedCommands,
        databases: list[int],
        watches: dict[tuple[int, bytes], tuple[int, int]],
        once: Sequence[bytes],
    ) -> bytes | None:
        """Submit a transaction to its groups. Return the reply to EXEC, or None if it comes later."""
        requeue = partial(self._requeue_exec, connection, commands, watches, once)
        placed = [
            (database, queued, args)
            for database, (queued, args) in zip(databases, commands, strict=True)
            if queued.kind != LOCAL or self.admission.is_valid_client_once(queued, args)
        ]
        rejection = self.databases.first_creation_rejection(database for database, _, _ in placed)
        if rejection is HELD:
            connection.outstanding += 1
            requeue()
            return None
        if rejection is not None:
            return rejection
        if any(
            self.router.serving_handle(number).swap_epoch > connection.watch_epoch for number, _ in watches
        ):
            return resp.null_array(connection.protocol)
        group = self._owning_group(placed, watches)
        has_scripts = any(queued.runs_script for queued, _ in commands)
        # Scripts run on this node, which must fetch their keys if it has no replica.
        is_elsewhere = group is self.router.multi_group_placeholder or (
            has_scripts and isinstance(group, RemoteGroup)
        )
        if (once or is_elsewhere) and self.coordinator.is_enabled:
            return self._execute_cross_shard(
                connection, info, commands, databases, watches, requeue, b"\0".join(once)
            )
        if once:
            return FORMAT_TOO_OLD
        removes = bool(self.admission.disk.problems) and transaction_only_removes(
            args for _, args in commands
        )
        if (rejection := self._rejection(group, write=True, removes=removes)) is HELD:
            connection.outstanding += 1
            requeue()
            return None
        if rejection is not None:
            return DISCARDED_BECAUSE + rejection[1:] if rejection.startswith(b"-BUSY ") else rejection
        if any(not self.router.still_owns(number, key) for number, key in watches):
            # A watched key has migrated, so its versions are not comparable.
            return resp.null_array(connection.protocol)
        if any(starmap(self._adds_data, commands)) and (rejection := group.oom_rejection()) is not None:
            return DISCARDED_BECAUSE + rejection[1:]
        resolved = self._resolve_local_commands(connection, commands, databases)
        if resolved is None:
            return self._too_large_error()
        versions = [(key, version, bucket) for (_, key), (version, bucket) in watches.items()]
        if has_scripts:
            if not isinstance(group, LocalReplica):
                return SCRIPTS_NEED_REPLICA
            self.scripts.submit_transaction(connection, group, info, resolved, versions, requeue)
            return None
        done = partial(self._on_exec_reply, connection, commands, requeue)
        self._submit(connection, group, info, LOG, encode_exec(versions, resolved), done)
        return None

    def _execute_cross_shard(
        self,
        connection: Connection,
        info: CommandInfo,
        commands: QueuedCommands,
        databases: list[int],
        watches: dict[tuple[int, bytes], tuple[int, int]],
        requeue: Callable[[], None],
        once: bytes,
    ) -> bytes | None:
        """Handle an EXEC that spans groups, sending each command to the group that owns its keys.

        `databases` has the database of each command.
        """
        router = self.router
        if any(not router.still_owns(number, key) for number, key in watches):
            return resp.null_array(connection.protocol)
        resolved = self._resolve_local_commands(connection, commands, databases)
        if resolved is None:
            return self._too_large_error()
        watch_databases = [router.database_of(number) for number, _ in watches]
        whole_groups = groups_of_keyless_commands(router, commands, databases, resolved, watch_databases)
        if whole_groups is None or (whole_groups and self.context.format < WITH_GROUP_LOCKS):
            return ALL_KEYS_UNSUPPORTED
        if connection.tracking is not None:
            connection.tracking.script_reads.update(key for _, args in commands for key in keys_read(args))
        watched: list[Read] = [(key, *version) for (_, key), version in watches.items()]
        parts: list[tuple[GroupHandle, list[bytes]] | bytes] = []
        repeats: set[int] = set()  # The positions in `parts` at which a flush is repeated for another group.
        for position, ((queued, _), database, command) in enumerate(
            zip(commands, databases, resolved, strict=True)
        ):
            if isinstance(command, bytes):
                parts.append(command)
                continue
            if queued.all_shards:
                repeats.update(range(len(parts) + 1, len(parts) + len(whole_groups[position])))
                parts += [(group, command) for group in whole_groups[position]]
                continue
            group = self._route(database, queued, command)
            if group is not router.multi_group_placeholder and not queued.runs_script:
                parts.append((group, command))
                continue
            if once:
                return ONCE_UNSUPPORTED % queued.name.encode()
            if not all(commands[at][0].is_flush for at in whole_groups):
                return ALL_KEYS_UNSUPPORTED
            keys = [
                (number, key)
                for number, (each, args) in zip(databases, commands, strict=True)
                for key in keys_of(each.command, args)
            ]
            execute = partial(self._run_on_overlay, connection, databases, resolved)
            self.cross_shard.begin(
                connection, info, keys, execute, requeue, zip(watch_databases, watched, strict=True)
            )
            return None
        routed_watches = [
            (router.tables[router.database_of(number)].route_key(key), watch)
            for (number, key), watch in zip(watches, watched, strict=True)
        ]
        if not routed_watches and all(isinstance(part, bytes) for part in parts):
            return resp.array([part for part in parts if isinstance(part, bytes)])
        reads = not once and all(
            queued.kind == READ or isinstance(command, bytes)
            for (queued, _), command in zip(commands, resolved, strict=True)
        )
        begin = self.read_only.begin if reads else self.coordinator.begin
        adds = any(queued.command.may_add(args) for queued, args in commands)
        join = partial(_join_without, repeats) if repeats else resp.array
        return self.coordinator.execute(
            connection, info, parts, routed_watches, join, requeue, adds, begin, once
        )

    def _run_on_overlay(
        self,
        connection: Connection,
        databases: list[int],
        commands: list[list[bytes] | bytes],
        overlay: DatabaseOverlay,
    ) -> bytes:
        """Run each command in its database on the keys fetched to this node, and return the reply to EXEC."""
        replies, group = [], self.router.multi_group_placeholder
        for database, command in zip(databases, commands, strict=True):
            overlay.command_database = database
            replies.append(self.scripts.runner.run_queued_command(group, connection, overlay, command))
        return resp.array(replies)

    def _requeue_exec(
        self,
        connection: Connection,
        commands: QueuedCommands,
        watches: dict[tuple[int, bytes], tuple[int, int]],
        once: Sequence[bytes],
    ) -> None:
        """Restore the connection's MULTI queue and watches and requeue its EXEC, because the keys are
        migrating or have moved.
        """
        connection.multi_commands, connection.watches = commands, watches
        args = [b"CLIENT", b"ONCE", *once, b"EXEC"] if once else [b"EXEC"]
        self.clients.requeue_commands(connection, [args], hold=True)

    def _on_exec_reply(
        self,
        connection: Connection,
        commands: QueuedCommands,
        requeue: Callable[[], None],
        replies: list[bytes],
    ) -> list[bytes] | None:
        """Pass on the reply to EXEC, or requeue the transaction and return None if its keys have moved."""
        if replies[0] in (HELD, MOVED):
            requeue()
            return None
        if connection.tracking is not None:
            connection.tracking.script_reads.update(key for _, args in commands for key in keys_read(args))
        return replies

    def _watch(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle WATCH: record the keys' versions with a linearizable read.

        After a transient error, EXEC aborts. Any other error is the client's mistake, and changes nothing.
        """
        before = connection.unconfirmed_watch
        connection.begin_watch(args[1:])
        error = self._read_versions(connection, args)
        if error is not None and not error.startswith(TRANSIENT_PREFIXES):
            connection.unconfirmed_watch = before
        return error

    def _read_versions(self, connection: Connection, args: list[bytes]) -> bytes | None:
        keys, bounds = args[1:], self.context.bounds
        if not connection.watches:
            connection.watch_epoch = max(self.router.swap_epochs.values(), default=0)
        table = self.router.tables[connection.database]
        group = table.common_group([table.route_key(key) for key in keys])
        several = group is self.router.multi_group_placeholder and self.coordinator.is_enabled
        rejection = None if several else self._rejection(group, write=False)
        if rejection is HELD:
            self.clients.hold(connection, args)
            return None
        if rejection is not None:
            return rejection
        if len(connection.watches) + len(keys) > bounds.watched_keys:
            return resp.error(f"ERR too many watched keys: at most {bounds.watched_keys}")
        max_bytes = self.context.request_limits.transaction_bytes
        if sum(map(len, keys)) + connection.multi_bytes > max_bytes:
            return resp.error(f"ERR watched keys are too large: at most {max_bytes} bytes")
        if several:
            requeue = partial(self.clients.requeue_commands, connection, [args], hold=True)
            return self.cross_shard.watch(connection, keys, requeue)
        finish = partial(self._on_watch_reply, connection, group.number, keys)
        self._submit(
            connection,
            group,
            self.admission.command_index.by_name[b"WATCH"],
            READ,
            [b"WATCH", *keys],
            finish,
        )
        return None

    def _submit(
        self,
        connection: Connection,
        group: GroupHandle,
        info: CommandInfo,
        mode: int,
        command: list[bytes],
        finish: Callable[[list[bytes]], list[bytes] | None] | None = None,
    ) -> None:
        size = sum(map(len, command))
        request = ClientRequest(
            connection, group, info, mode, LINEARIZABLE, [command], self.context.now_ns, size
        )
        request.finish = finish
        group.submit(request)

    def _rejection(self, group: GroupHandle, write: bool, removes: bool = False) -> bytes | None:
        """Return the error if the group cannot take a transaction. With `removes`, it only removes data."""
        rejection = self.admission.rejection(group, write, removes)
        return (
            rejection
            if rejection is not None or group.has_log
            else LEADERLESS_UNSUPPORTED % group.keyspace_name.encode()
        )

    def _resolve_local_commands(
        self, connection: Connection, commands: QueuedCommands, databases: list[int]
    ) -> list[list[bytes] | bytes] | None:
        """Return the queued commands, with node-local and denied commands replaced by their replies. The
        commands that run after the commit get a placeholder.

        Return None if those replies exceed the transaction size limit.
        """
        resolved: list[list[bytes] | bytes] = []
        bytes_left = self.context.request_limits.transaction_bytes
        access = self.admission.access
        for (info, args), database in zip(commands, databases, strict=True):
            if info.kind == LOCAL and runs_after_commit(info, args):
                resolved.append(resp.OK)
                continue
            if (
                connection.needs_acl_check
                and (denied := access.denial(connection, info, args, database)) is not None
            ):
                # The ACL changed since queueing.
                resolved.append(access.reject(connection, info, args, denied, "multi"))
                continue
            in_group = info.kind != LOCAL and not (info.node_subcommands and info.is_node_subcommand(args))
            if in_group or self.admission.is_valid_client_once(info, args):
                resolved.append(args)
                continue
            reply = self.run_local(connection, info, args) or UNSUPPORTED_IN_MULTI % args[0]
            bytes_left -= len(reply)
            if bytes_left < 0:
                return None
            resolved.append(reply)
        if connection.reply_filter is not None:
            inline_loaded_scripts(commands, resolved)
        return resolved

    def _owning_group(
        self,
        commands: list[tuple[int, CommandInfo, list[bytes]]],
        watches: dict[tuple[int, bytes], tuple[int, int]],
    ) -> GroupHandle:
        """Return the group that owns all keys of the transaction, or a placeholder handle from the router if
        the keys are in several groups. Each command comes with its database.
        """
        router = self.router
        groups = [router.tables[router.database_of(number)].route_key(key) for number, key in watches]
        groups += [self._route(database, info, args) for database, info, args in commands]
        return router.common_group(groups)

    def _route(self, database: int, info: CommandInfo, args: list[bytes]) -> GroupHandle:
        """Return the group of a queued command, or the placeholder for commands that span groups."""
        if info.may_name_database:
            if names_database(args, database):
                return self.router.multi_group_placeholder
            if info.kind == LOCAL:  # CLIENT ONCE is routed by the command that it wraps.
                info, args = self.admission.command_index.by_name[args[4].upper()], args[4:]
        return self.router.tables[database].route_in_transaction(info, args)

    def _on_watch_reply(
        self, connection: Connection, number: int, keys: list[bytes], replies: list[bytes]
    ) -> list[bytes] | None:
        """Record the versions that WATCH read and reply OK, or pass on the error, or requeue the WATCH."""
        if replies[0] in (HELD, MOVED):
            self.clients.requeue_commands(connection, [[b"WATCH", *keys]], hold=True)
            return None
        if replies[0][:1] != b"$":
            return replies
        connection.add_watches(number, keys, decode_versions_reply(replies[0]))
        connection.confirm_watch()
        return [resp.OK]


def _is_exec(info: CommandInfo, args: list[bytes]) -> bool:
    once = info.name == "client" and len(args) == 5 and is_client_once(args) and args[4].upper() == b"EXEC"
    return once or info.name == "exec"


def _join_without(positions: set[int], replies: list[bytes]) -> bytes:
    return resp.array([reply for position, reply in enumerate(replies) if position not in positions])


def _multi(connection: Connection, args: list[bytes]) -> bytes:
    connection.multi_commands = []
    return resp.OK


def _reject_without_multi(connection: Connection, args: list[bytes]) -> bytes:
    return resp.error(f"ERR {args[0].decode().upper()} without MULTI")


def _unwatch(connection: Connection, args: list[bytes]) -> bytes:
    connection.unwatch()
    return resp.OK
