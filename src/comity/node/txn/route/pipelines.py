"""Combines the transactions, scripts and other commands of a pipeline into one transaction.

A MULTI or a script may have to be retried, and a script may access any key, so nothing can start behind one
until it has committed. One by one, each would cost a round trip. A *combined pipeline* costs one EXEC, and
since it is atomic, no client sees its commands out of order, not even across shards or after a retry.

The EXEC runs on a tentative fork of the connection, and so takes the usual path. The client has not asked for
atomicity, and must not pay for it: if the EXEC fails, runs long or keeps conflicting, it has had no effect,
and its commands run one by one. Only an unknown outcome is passed on.

All steps must use the same groups. Otherwise a step's keys would stay locked for as long as a group that only
another step uses does not vote. A *plain pipeline*, which has no MULTI or script, may use any groups, because
its locks can be revoked; see `commit.revocable`. Uncombined, it would keep its order by visiting its groups
in turn, at the cost of a round trip for each change.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import msgspec

from comity.formats import resp
from comity.formats.reply_arrays import split_array
from comity.node.clients.command_info import LOCAL, LOG, READ, CommandInfo
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.forks import fork_pipeline
from comity.node.clients.request import ClientRequest
from comity.node.dispatch.local import Commands
from comity.node.dispatch.reply_estimate import ReplyEstimate
from comity.node.groups.base import GroupHandle, RemoteGroup
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.routing_table import RoutingTable
from comity.node.runtime.errors import MAX_CHANNEL_BYTES, NO_QUORUM, TIMEOUT_PREFIXES
from comity.node.runtime.script_errors import marked
from comity.node.txn.commit.coordinator import TxnCoordinator
from comity.node.txn.commit.revocable import max_reply_bytes
from comity.node.txn.execute.fetched import MAX_PIPELINE_FETCH_BYTES
from comity.node.txn.lua.runner import ScriptRunner
from comity.node.txn.participants import cross_shard_rejection
from comity.node.txn.reply.order import ReplyOrder
from comity.node.txn.retries import may_have_committed, without_unknown_reads
from comity.node.txn.transaction import QueuedCommands
from comity.replica import LINEARIZABLE
from comity.store.command_table import keys_of
from comity.store.machine.access_tracker import asks_for_usage
from comity.units import SECOND_NS

MAX_COMMANDS = 256
MAX_BYTES = 128 << 10
"""A combined pipeline ends at `MAX_COMMANDS` commands, or at this size."""
MAX_PLAIN_RUN = 16
"""A combined pipeline ends after this many plain commands in a row, which share a round trip anyway."""
MIN_WAITS = 3
MIN_WAITS_WITH_LOCKS = 5
"""How often the commands would have to wait for a group, for combining to pay: in one log entry, and with
two-phase commit.
"""
MAX_PLAIN_BYTES = 512 << 10
MAX_RUN_IN_ONE_GROUP = 64
"""A plain pipeline ends at this size, or after this many commands in a row for one group."""
MIN_PLAIN_WAITS = 4
"""A plain pipeline that would wait for a group less often visits its groups in turn."""
PAUSE_NS = SECOND_NS
"""After a combined pipeline with locks has failed, the node makes no other for this long."""


class CombinedPipeline(msgspec.Struct, eq=False):
    """The commands at the head of a connection's queue that can run as one transaction."""

    steps: list[QueuedCommands] = []
    """Each is one command, or a whole transaction from MULTI to EXEC."""
    count: int = 0
    """The number of commands in all steps."""
    waits: int = 0
    """How often the steps would wait for a group if they ran one by one."""
    groups: dict[GroupHandle, None] = {}
    """The groups of each step that has any."""
    keys: set[tuple[int, bytes]] = set()
    """The declared keys, with their database."""
    backend_bytes: int = 0
    """How much it is known to read of large values in an external backend."""
    has_scripts: bool = False
    fetching_scripts: int = 0
    """The number of scripts that run on fetched keys, because they use several groups or an external one."""
    has_publications: bool = False
    is_plain: bool = False
    only_reads: bool = False
    reply_bytes: int = 0
    """For a plain pipeline that writes, its `ReplyEstimate`."""

    @property
    def takes_locks(self) -> bool:
        """Whether the pipeline needs the coordinator of two-phase commit."""
        is_remote = any(group.is_external or isinstance(group, RemoteGroup) for group in self.groups)
        return len(self.groups) > 1 or (self.has_scripts and is_remote)


@dataclass(eq=False)
class PipelineCombiner(Commands):
    """The executor of combined pipelines."""

    order: ReplyOrder
    runner: ScriptRunner
    dispatch: Callable[[Connection], None]
    has_feeds: Callable[[], bool]
    """Returns whether any keyspace has a change feed."""
    coordinator: TxnCoordinator
    _running: dict[ClientRequest, CombinedPipeline] = field(default_factory=dict)
    _running_commands: int = 0
    """The number of commands in the running pipelines that are not plain."""
    _expected_bytes: int = 0
    """The sum of their `CombinedPipeline.reply_bytes`, for those that are."""
    _paused_until_ns: int = 0

    # -- choosing the commands

    def dequeue(self, connection: Connection) -> ClientRequest | None:
        """Dequeue a combined pipeline, or return None if the first command has to take its own path."""
        queue = connection.queue
        if connection.outstanding or connection.answered_commands < connection.one_by_one_until:
            return None
        name = queue[0][0].upper()
        if name == b"MULTI" and queue[-1][0].upper() == b"EXEC" and queue.index(queue[-1]) == len(queue) - 1:
            return None  # The usual case: one transaction.
        if name == b"PUBLISH" or self._running_commands >= self.context.bounds.batch_commands:
            return None
        if not self._may_combine(connection):
            return None
        pipeline = self._collect(connection)
        if not self._pays(pipeline):
            connection.run_one_by_one(pipeline.count)
            return None
        self._running_commands += pipeline.count
        return self._take(connection, pipeline)

    def dequeue_plain(self, connection: Connection) -> ClientRequest | None:
        """Dequeue plain commands for several groups. Return None if they are to visit them in turn, or if
        the client has been put in line for their window.
        """
        if (
            len(connection.queue) < MIN_PLAIN_WAITS
            or connection.answered_commands < connection.one_by_one_until
        ):
            return None
        if (
            self._sends_notifications()  # Each group would send those of its own commands together.
            or not connection.may_combine()
            or self.coordinator.claims.are_all_keys_claimed
        ):
            return None
        pipeline = self._collect_plain(connection)
        if pipeline.waits < MIN_PLAIN_WAITS:
            connection.run_one_by_one(pipeline.count)
            return None
        # Without a window, many pipelines would delay their own votes, be revoked, and be logged twice.
        # They share one of their own, so that a lost shard cannot fill the window of a healthy one.
        pacing = self.clients.pacing
        is_paced = not (pipeline.only_reads or pacing.is_light(connection))
        if is_paced and not pacing.allowance(connection, NO_GROUP):
            return None
        self._expected_bytes += pipeline.reply_bytes
        request = self._take(connection, pipeline)
        if is_paced:
            pacing.on_admitted(request, NO_GROUP)
        return request

    def _collect_plain(self, connection: Connection) -> CombinedPipeline:
        bounds, limits = self.context.bounds, self.context.request_limits
        table, batchable = self.router.tables[connection.database], self.admission.batchable_command
        pipeline = CombinedPipeline(is_plain=True, only_reads=True)
        estimate, steps = ReplyEstimate(bounds, self._expected_bytes), pipeline.steps
        room, run, last = min(MAX_PLAIN_BYTES, limits.transaction_bytes // 64), 0, None
        count = connection.startable(min(bounds.batch_commands, limits.transaction_commands))
        for args in islice(connection.queue, count):
            room -= sum(map(len, args))
            if room < 0 or (info := batchable(connection, args)) is None or not _is_keyed(info):
                break
            group = table.route_command(info, args)
            run = run + 1 if group is last else 1
            if group not in pipeline.groups and not self._accepts_plain(connection, group):
                break
            if run > MAX_RUN_IN_ONE_GROUP or (info.name == "object" and asks_for_usage(args)):
                break
            # A pipeline that stays in its first group is not combined, so its values are not looked up.
            leaves_first = group is not last and pipeline.waits == 1
            if leaves_first and not all(estimate.add(table, *step[0]) for step in steps):
                break
            if (leaves_first or pipeline.waits > 1) and not estimate.add(table, info, args):
                break
            steps.append([(info, args)])
            pipeline.only_reads &= info.kind == READ
            pipeline.waits += group is not last
            pipeline.groups[group], last = None, group
        pipeline.count, pipeline.reply_bytes = len(steps), 0 if pipeline.only_reads else estimate.total_bytes
        return pipeline

    def _accepts_plain(self, connection: Connection, group: GroupHandle) -> bool:
        return (
            group.has_log
            and not (group.closed_reason or group.may_lack_leader())
            and not self.coordinator.revocable.is_any_silent([group.number])
            and self._accepts(connection, group)
        )

    def _take(self, connection: Connection, pipeline: CombinedPipeline) -> ClientRequest:
        total, info = len(connection.queue), pipeline.steps[0][-1][0]
        commands = connection.take_many(pipeline.count)
        request = ClientRequest(
            connection, self, info, LOG, "", commands, self.context.now_ns, 0, pipeline.count
        )
        connection.on_dequeued(request, total)
        self._running[request] = pipeline
        return request

    def _may_combine(self, connection: Connection) -> bool:
        """Return whether no feature has to see each of a connection's commands run."""
        return (
            connection.may_combine()
            and self.router.tables[connection.database].exists
            and not (connection.on_cluster_port or self.clients.watches_commands)
            and self._check(connection, [b"EXEC"]) is not None
        )

    def _check(self, connection: Connection, args: list[bytes]) -> CommandInfo | None:
        """Return a command's metadata if it is valid and permitted, and does the same in a transaction."""
        admission = self.admission
        info = admission.command_index.find(args[0])
        if info is None or not info.min_args <= len(args) <= info.max_args:
            return None
        if not (info.runs_script or info.name in ("multi", "exec", "publish")):
            return admission.batchable_command(connection, args) if _is_keyed(info) else None
        if connection.login.needs_acl_check and admission.access.denial(connection, info, args) is not None:
            return None
        return None if info.runs_script and self.runner.lacks_script(args) else info

    def _steps(self, connection: Connection) -> Iterator[QueuedCommands]:
        """Yield the steps at the head of the queue, as far as they pass `_check` and the size limits."""
        limits, step = self.context.request_limits, []
        room = min(MAX_BYTES, limits.transaction_bytes // 64)
        for args in islice(
            connection.queue, connection.startable(min(MAX_COMMANDS, limits.transaction_commands))
        ):
            room -= sum(map(len, args))
            if room < 0 or (info := self._check(connection, args)) is None:
                return
            step.append((info, args))
            if info.name == ("multi" if len(step) > 1 else "exec"):
                return
            if step[0][0].name != "multi" or info.name == "exec":
                yield step
                step = []

    def _collect(self, connection: Connection) -> CombinedPipeline:
        pipeline, estimate, plain_run = CombinedPipeline(), ReplyEstimate(self.context.bounds), 0
        last_batch: object = None
        for step in self._steps(connection):
            info, args = step[0]
            plain_run = 0 if info.kind == LOCAL or info.runs_script else plain_run + 1
            if (
                plain_run > MAX_PLAIN_RUN
                or (groups := self._add(pipeline, step, connection, estimate)) is None
            ):
                break
            # Plain commands share a wait without being combined, and so do the scripts of one group.
            batch: object = "plain" if plain_run else None
            if info.runs_script and _runs_on_replica(groups) and not self.runner.awaits_lease(args):
                batch = groups
            pipeline.waits += bool(groups) and (batch is None or batch != last_batch)
            last_batch = batch
        return pipeline

    def _add(
        self,
        pipeline: CombinedPipeline,
        step: QueuedCommands,
        connection: Connection,
        estimate: ReplyEstimate,
    ) -> dict[GroupHandle, None] | None:
        """Add a step to a pipeline and return its groups, or return None if it has to end before it."""
        table = self.router.tables[connection.database]
        groups: dict[GroupHandle, None] = {}
        keys_of_step: list[bytes] = []
        scripts = fetching_scripts = backend_bytes = 0
        for info, args in step:
            if info.name == "publish":
                # It runs after the commit, so it would follow the messages of later writes and scripts.
                if self._sends_notifications() or len(args[1]) > MAX_CHANNEL_BYTES:
                    return None
                pipeline.has_publications = True
            elif info.name not in ("multi", "exec"):
                keys = keys_of(info.command, args)
                owners = table.route_keys(keys) if keys else [table.route_command(info, args)]
                if (info.runs_script and pipeline.has_publications) or not estimate.add(table, info, args):
                    return None
                groups.update(dict.fromkeys(owners))
                keys_of_step += keys
                if any(owner.is_external for owner in groups):
                    new_keys = [key for key in keys if (connection.database, key) not in pipeline.keys]
                    backend_bytes += _backend_bytes(table, new_keys, info, args)
                scripts += info.runs_script
                fetching_scripts += info.runs_script and not _runs_on_replica(set(owners))
        # A backend would send all the values before their size counts, and that time is the first command's.
        if pipeline.backend_bytes + backend_bytes > MAX_PIPELINE_FETCH_BYTES:
            return None
        is_new = groups and groups != pipeline.groups
        if is_new and (pipeline.groups or not all(self._accepts(connection, group) for group in groups)):
            return None
        pipeline.keys.update([(connection.database, key) for key in keys_of_step])
        pipeline.backend_bytes += backend_bytes
        pipeline.has_scripts |= scripts > 0
        pipeline.fetching_scripts += fetching_scripts
        pipeline.steps.append(step)
        pipeline.count += len(step)
        pipeline.groups |= groups
        return groups

    def _accepts(self, connection: Connection, group: GroupHandle) -> bool:
        """Return whether a group takes any command now, so that it would not hold up the others' commands."""
        return (
            (connection.session.level or group.level) == LINEARIZABLE
            and not group.deadlines.is_stalled(False)
            and cross_shard_rejection(self, [group], [group]) is None
        )

    def _sends_notifications(self) -> bool:
        return bool(self.context.settings.text("notify-keyspace-events"))

    def _may_lock(self) -> bool:
        """Return whether pipelines may use two-phase commit, which can merge or rename a key's events."""
        return self.context.now_ns >= self._paused_until_ns and not (
            self._sends_notifications() or self.has_feeds()
        )

    def _pays(self, pipeline: CombinedPipeline) -> bool:
        """Return whether combining is likely to be faster. Pipelines that lock the same key would wait
        for each other.
        """
        if not pipeline.takes_locks:
            return pipeline.waits >= MIN_WAITS
        if pipeline.fetching_scripts > 1:  # They would lock anyway, and then share a commit.
            return pipeline.waits > 1 and self._may_lock()
        return (
            pipeline.waits >= MIN_WAITS_WITH_LOCKS
            and self._may_lock()
            and all(pipeline.keys.isdisjoint(other.keys) for other in self._running.values())
        )

    # -- running

    def submit(self, request: ClientRequest) -> None:
        """Start the pipeline that `dequeue` has returned."""
        request.begin(LOG, NO_GROUP)
        request.bar_pipelining()
        pipeline = self._running[request]
        commands = [each for step in pipeline.steps for each in step if _needs_group(each[0])]
        lockable = frozenset([group.number for group in pipeline.groups if pipeline.takes_locks])
        number, now_ns = -self.context.next_request_id(), self.context.now_ns
        fork = fork_pipeline(request.connection, number, now_ns, commands, lockable, pipeline.is_plain)
        fork.divert_output(partial(self._on_output, request, fork))
        self.dispatch(fork)

    def _on_output(self, request: ClientRequest, fork: Connection) -> None:
        if not fork.output:
            return  # EXEC has been requeued.
        fork.close_internal()
        connection, reply, pipeline = request.connection, fork.output[0], self._running.pop(request)
        self._running_commands -= 0 if pipeline.is_plain else pipeline.count
        self._expected_bytes -= pipeline.reply_bytes
        if pipeline.is_plain and reply[:1] == b"*":
            self._answer_plain(request, pipeline, split_array(reply))
        elif reply[:1] == b"*":
            results = iter(split_array(reply))
            for step in pipeline.steps:
                self.order.send_combined(request, step, self._result(connection, step, results))
        elif may_have_committed(reply) and not pipeline.only_reads:
            for step in pipeline.steps:
                info = step[0][0]
                self.order.send_combined(
                    request, step, NO_QUORUM if info.kind == READ or info.name == "publish" else reply
                )
        else:
            self._run_one_by_one(request, pipeline, reply)

    def _run_one_by_one(self, request: ClientRequest, pipeline: CombinedPipeline, error: bytes) -> None:
        """Put back a pipeline that has had no effect."""
        connection = request.connection
        if self.clients.outage.has_lost_client(request):
            self.clients.take_back([request])
            return
        if pipeline.takes_locks and not pipeline.is_plain:
            self._paused_until_ns = self.context.now_ns + PAUSE_NS
        if error.startswith(TIMEOUT_PREFIXES):
            connection.on_waited()
        connection.run_one_by_one(pipeline.count)
        connection.enqueue((), request.size)
        self.clients.requeue([request])

    def _answer_plain(self, request: ClientRequest, pipeline: CombinedPipeline, replies: list[bytes]) -> None:
        """Deliver the replies. Reads run again if they are large, or after an error, which that may cause."""
        if pipeline.only_reads:
            error = next((each for each in replies if each[:1] == b"-"), b"")
            if error or sum(map(len, replies)) > max_reply_bytes(self.context):
                self._run_one_by_one(request, pipeline, error)
                return
        self.order.send_plain(request, without_unknown_reads(pipeline.steps, replies))

    def _result(self, connection: Connection, step: QueuedCommands, results: Iterator[bytes]) -> bytes:
        """Return the last reply of a step that has committed, and publish its messages."""
        run_local = self.runner.node_commands.run_local
        replies = [
            next(results) if _needs_group(info) else run_local(connection, info, args) or resp.OK
            for info, args in (step[1:-1] if len(step) > 1 else step)
        ]
        if len(step) > 1:
            return resp.array(replies)
        return marked(replies[0]) if step[0][0].runs_script else replies[0]


def _runs_on_replica(groups: Collection[GroupHandle]) -> bool:
    """Return whether a script that uses these groups runs on a replica, and not on fetched keys."""
    return len(groups) == 1 and not next(iter(groups)).is_external


def _backend_bytes(table: RoutingTable, keys: list[bytes], info: CommandInfo, args: list[bytes]) -> int:
    """Return how much of these keys a command is known to read from external backends."""
    return sum(
        group.accessed_bytes(key, info, args)
        for key in keys
        if isinstance(group := table.route_key(key), ExternalGroup)
    )


def _is_keyed(info: CommandInfo) -> bool:
    """Return whether a command's arguments name all the keys that it uses."""
    return info.kind != LOCAL and bool(info.first_key) and not (info.is_range_command or info.reads_patterns)


def _needs_group(info: CommandInfo) -> bool:
    return info.kind != LOCAL or info.runs_script
