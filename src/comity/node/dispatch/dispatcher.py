"""The dispatcher: checks each client command once and chooses its executor.

It checks the command's name and arity, the client's permissions, and that the command's group accepts it at
the requested consistency level. Consecutive commands for one group are combined into one `CommandGroup`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.command_info import ADDS, HERE, LOG, READ, REMOVES, CommandInfo
from comity.node.clients.connection import APPLIED, NOBODY, CommandGroup, Connection, Executor
from comity.node.dispatch.additions import adds_data
from comity.node.dispatch.admission import Admission, count_bytes, no_such_level
from comity.node.dispatch.removals import only_removes
from comity.node.dispatch.scatter_gather import ScatterGather, in_parts
from comity.node.groups.base import GroupHandle
from comity.node.groups.idempotency import is_proxied_write
from comity.node.groups.router import KeyRouter
from comity.node.runtime.errors import HELD, INDETERMINATE, MALFORMED_RELAY, MOVED, STOPPING
from comity.node.runtime.timers import TimerId
from comity.replica import EVENTUAL
from comity.store.command_table import unknown_command, wrong_arity

FEW = 4
"""The shortest queue for which the fast path for identical commands is tried."""


@dataclass(frozen=True)
class Executors:
    """The executors of all commands that do not go straight to one group."""

    local: Executor
    """Runs the commands about the connection or this node."""
    multi: Executor
    """Queues the commands between MULTI and EXEC."""
    subscribed: Executor
    """Runs the commands of RESP2 clients that have subscribed to channels."""
    scripts: Executor
    blocking: Executor
    """Runs the commands that may block, such as BLPOP."""
    cross_shard: Executor
    """Runs, atomically, a command whose keys are in several groups."""
    can_commit_across_shards: Callable[[], bool]
    """Whether the cluster's format supports two-phase commit."""
    scatter_gather: ScatterGather
    """Splits a command or a pipeline into independent parts, one for each group."""


class Dispatcher:
    """The router of client commands to their executors."""

    def __init__(self, admission: Admission, directory: KeyRouter, executors: Executors) -> None:
        self.admission = admission
        self.directory = directory
        self.executors = executors
        self.context = admission.context
        self.clients = admission.clients
        self.access = admission.access
        self.routes = admission.routes

    def admit(self, connection: Connection) -> CommandGroup | None:
        """Dequeue the next commands that can be executed together, and choose their executor.

        Return None if the queue is empty or its first command has to wait. Invalid and rejected commands are
        answered here.
        """
        if connection.covered:
            return None if connection.outstanding else self._covered(connection)
        queue = connection.queue
        if self.routes.format != self.context.format:
            self.routes.learn(self.context.format)
        while queue:
            args = queue[0]
            route = self.routes.spelled.get(args[0]) or self.routes.find(args[0])
            error: bytes | None
            if route is None or not route.least <= len(args) <= route.most:
                error = self._mistake(connection, route, args)
            elif (
                connection.restricted and (denied := self.access.denial(connection, route, args)) is not None
            ):
                if connection.outstanding:
                    return None
                connection.command = route.name
                where = "toplevel" if connection.queued is None else "multi"
                error = self.access.refuse(connection, route, args, denied, where)
                connection.queued_error = connection.queued is not None
            elif connection.queued is not None:
                return self._alone(connection, self.executors.multi, route)
            elif connection.listens and connection.protocol == 2:
                return self._alone(connection, self.executors.subscribed, route)
            elif route.scripted:
                return self._alone(connection, self.executors.scripts, route)
            elif route.waits and connection.relayed == NOBODY and waits(route, args):
                return self._alone(connection, self.executors.blocking, route)
            elif route.kind == HERE and not self.admission.is_once(route, args):
                if connection.relayed == NOBODY:
                    return self._alone(connection, self.executors.local, route)
                error = MALFORMED_RELAY
            else:
                # A pipeline that spans several groups can run in all of them in parallel.
                if len(queue) > 1 and self.directory.sole_owner is None and not connection.outstanding:
                    run = self.executors.scatter_gather.at_once(connection)
                    if run is not None:
                        return run
                served = self.directory.sole_owner or self.serving(connection, route, args)
                if connection.outstanding and (
                    served.number != connection.served
                    or connection.whole is not None
                    or not served.can_pipeline(connection, route.kind)
                ):
                    return None  # Wait for the outstanding commands, so that replies stay in request order.
                if (
                    served is self.directory.several
                    and route.first_key
                    and self.executors.can_commit_across_shards()
                ):
                    return self._alone(connection, self.executors.cross_shard, route)
                if served.admission_epoch != self.context.moment:
                    self.admission.look(served)
                error = served.cached_rejections[route.does]
                # The cached rejection assumes the worst. A removal, or a CLIENT ONCE that adds nothing, may
                # pass.
                if error:
                    if only_removes(args):
                        error = served.cached_rejections[REMOVES]
                    elif route.kind == HERE and not adds_data(args):
                        error = served.cached_rejections[LOG]
                level = connection.level or served.level
                # A proxied command is never proxied again. Its sender has to find the right replica.
                if connection.relayed not in (NOBODY, served.key):
                    error = MOVED
                elif error is STOPPING and connection.relayed != NOBODY:
                    error = MOVED  # The proxying node keeps its client waiting and retries.
                elif error is None and level not in served.guarantees.levels:
                    error = no_such_level(served, level)
                if error is None and served.has_locks and level != EVENTUAL and served.is_blocked(args):
                    error = HELD
                    self.context.hindered = True
                    self.context.timers.invalidate(TimerId.TRANSACTIONS)
                if error is None:
                    now_ns = self.context.now_ns
                    run = CommandGroup(connection, served, route, route.kind or LOG, level, [args], now_ns)
                    error = served.check_command(run, route, args) if served.validates_commands else None
                    if error is None:
                        if len(queue) > 1:
                            self._gather(run, served)
                        else:
                            queue.clear()
                            route.calls += 1
                            run.size, connection.queue_bytes = connection.queue_bytes, 0
                        return run
            # An error must not overtake earlier replies. The command is checked again after them.
            if connection.outstanding:
                return None
            if error is HELD:
                self.clients.held.hold(connection)
                return None
            queue.popleft()
            # If the command was proxied before, another node may have executed it, so a definite error would
            # be wrong.
            unsure = connection.relayed == NOBODY and (is_proxied_write(args) or connection.was_given(args))
            self.clients.answer(connection, INDETERMINATE if unsure else error, route)
            if error is MOVED:
                self._refuse_rest(connection)
        return None

    def _refuse_rest(self, connection: Connection) -> None:
        """Reject the commands behind a misrouted proxied command too, so that its sender retries them in
        order.
        """
        rest = len(connection.queue)
        connection.queue.clear()
        for _ in range(rest):
            self.clients.answer(connection, MOVED)

    def _alone(self, connection: Connection, carrier: Executor, route: CommandInfo) -> CommandGroup | None:
        """Dequeue the first command by itself, or return None until all earlier commands are answered."""
        if connection.outstanding:
            return None
        route.calls += 1
        args = connection.queue.popleft()
        return CommandGroup(connection, carrier, route, LOG, "", [args], self.context.now_ns)

    # -- batching

    def _gather(self, run: CommandGroup, served: GroupHandle) -> None:
        """Dequeue the request's first command, and add the following ones that can be executed with it.

        Reads between two writes go through the log with them. Reads after the last write stay queued as
        `covered_reads`: once that write is applied here, so is everything acknowledged before they arrived,
        and they need no ReadIndex round. A request never exceeds one batch, which bounds the duration of a
        turn.
        """
        connection, commands, route = run.connection, run.commands, run.route
        queue, most = connection.queue, self.context.bounds.batch_commands
        if served.cached_rejections[ADDS] and (run.mode != READ or self.admission.disk.troubles):
            most = 1  # At `maxmemory` or on a full disk, a rejected write must not join an accepted command.
        total = len(queue)
        alike = not (served.validates_commands or connection.restricted)
        plain = self.directory.sole_owner and alike and route.kind != HERE and not served.has_locks
        if plain and FEW <= total <= most and _alike(queue, route):
            commands[:] = queue
            queue.clear()
            route.calls += total
        else:
            queue.popleft()
            route.calls += 1
            reads = 0
            while queue and len(commands) < most:
                args = queue[0]
                following = self._following(connection, served, args)
                if following is None or (
                    served.check_command(run, following, args) is not None
                    if served.validates_commands
                    else run.mode == READ and following.kind != READ
                ):
                    break
                following.calls += 1
                commands.append(queue.popleft())
                reads = reads + 1 if following.kind == READ else 0
            if reads and run.mode == LOG and not served.validates_commands:
                connection.covered = reads
                queue.extendleft(reversed(commands[-reads:]))
                del commands[-reads:]
        run.count = len(commands)
        count_bytes(run, total)

    def _following(
        self, connection: Connection, served: GroupHandle, args: list[bytes]
    ) -> CommandInfo | None:
        """Return a command's metadata if it can join a request for `group`, otherwise None."""
        route = self.admission.joining(connection, args)
        if route is None or (served.has_locks and served.is_blocked(args)):
            return None
        return route if self.directory.sole_owner or self.serving(connection, route, args) is served else None

    def _covered(self, connection: Connection) -> CommandGroup | None:
        """Dequeue the reads that follow a write that has now been applied on this node."""
        count, connection.covered = connection.covered, 0
        served = self.directory.serving(connection.served)
        unsure = served.has_locks or connection.relayed not in (NOBODY, served.key)
        if unsure or self.admission.refusal(served, write=False) is not None:
            return self.admit(connection)
        queue = connection.queue
        total = len(queue)
        commands = [queue.popleft() for _ in range(count)]
        route = self.routes.by_name[b"GET"]  # Any read will do: each was checked along with the write.
        run = CommandGroup(
            connection, served, route, READ, APPLIED, commands, self.context.now_ns, count=count
        )
        count_bytes(run, total)
        return run

    # -- routing and validation

    def serving(self, connection: Connection, route: CommandInfo, args: list[bytes]) -> GroupHandle:
        """Return the group that owns a command's keys, or a pseudo-group if they span several."""
        if route.kind == HERE:  # CLIENT ONCE is routed by the command that it wraps.
            inner = self.routes.find(args[4])
            assert inner is not None
            return self.directory.route_command(inner, args[4:])
        if route.everywhere and connection.relayed != NOBODY:
            return self.directory.owner_by_schedule_key(connection.relayed)
        served = self.directory.route_command(route, args)
        several = served is self.directory.several
        # A leaderless shard replicates each key separately, so it also needs multi-key commands split.
        if served.is_leaderless_shard and len(args) > 2:
            several = route.first_key > 0 and not route.ranged
        # MSET must be atomic, so it uses two-phase commit instead of scatter-gather where possible.
        if (
            several
            and route.name == "mset"
            and self.executors.can_commit_across_shards()
            and not served.is_leaderless_shard
        ):
            return self.directory.several
        return self.executors.scatter_gather if several and in_parts(route) else served

    def _mistake(self, connection: Connection, route: CommandInfo | None, args: list[bytes]) -> bytes:
        """Return the error for an unknown command or a wrong argument count, and fail an open transaction."""
        if route is not None:
            error = wrong_arity(route.command)
        elif objection := self.routes.objection(args[0]):
            error = resp.error(objection)
        else:
            connection.command = "NULL"  # As in Redis, so that no real command is counted as failed.
            error = unknown_command(args)
        if connection.queued is not None:
            connection.queued_error = True
            if route is not None and route.name == "exec":
                connection.forget_transaction()
                error = resp.error(f"EXECABORT Transaction discarded because of: {error[5:-2].decode()}")
        return error


def waits(route: CommandInfo, args: list[bytes]) -> bool:
    """Return whether a blocking-capable command may block, without parsing it fully."""
    return route.command.timeout_at != 0 or any(word.upper() == b"BLOCK" for word in args[1:8])


def _alike(queue: Collection[list[bytes]], route: CommandInfo) -> bool:
    """Return whether all queued commands have the same name and a valid number of arguments."""
    if len({args[0] for args in queue}) > 1:
        return False
    lengths = {len(args) for args in queue}
    return route.least <= min(lengths) and max(lengths) <= route.most
