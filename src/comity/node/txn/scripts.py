"""EVAL, EVALSHA, FCALL and SCRIPT, and transactions that contain scripts.

A script runs on one node only, speculatively, on an overlay (a private write buffer) above the replica's
applied state. Its read set, with versions, and its writes are replicated. If a key that it read has changed
by then, none of the writes is applied and the script runs again. Scripts that arrive while others are in
flight run as a batch, each seeing the writes of the earlier ones, so that many scripts on one key still make
progress. So do the scripts of one pipeline. A script that takes long runs again in slices (`long_scripts`),
and one that keeps conflicting holds back the other writes to its group (`script_statuses`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from comity.formats import resp
from comity.formats.versions import WITH_DATABASES
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import NO_GROUP, REROUTED, ClientRequest, Connection
from comity.node.dispatch.local import Commands, Handler, ignoring_arguments
from comity.node.dispatch.tracking import keys_read
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import submit
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.node.groups.peers import Peers
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.node.txn.cross_shard import PUBLISH_COMMANDS, CrossShardExecutor
from comity.node.txn.functions import FunctionLibraries
from comity.node.txn.long_scripts import LongScript, LongScripts, new_interpreter
from comity.node.txn.publisher import ScriptPublisher
from comity.node.txn.script_cache import ScriptCache
from comity.node.txn.script_clock import ScriptClock
from comity.node.txn.script_databases import (
    DATABASE_COMMANDS,
    NEEDS_CATALOGUE,
    NEEDS_OTHER_DATABASE,
    call_on_one_group,
    flush_on_one_group,
)
from comity.node.txn.script_pipeline import peek_script, return_script, take_script
from comity.node.txn.speculation import ConflictSet, SpeculationQueue, SpeculativeRequest, merge_overlapping
from comity.replica import LINEARIZABLE
from comity.store import replies
from comity.store.command_table import arity_fits, find, keys_of
from comity.store.commands.arguments import integer
from comity.store.commands.two_phase import FLUSH_COMMANDS
from comity.store.errors import CommandError
from comity.store.scripts.effects import Read, encode_effects, ignoring_deletions, with_format_check
from comity.store.scripts.fast_calls import with_fast_path
from comity.store.scripts.lua import (
    LONG_SCRIPT_LIMITS,
    SHORT_SCRIPT_LIMITS,
    Call,
    Program,
    ScriptError,
)
from comity.store.scripts.overlay import OUTGROWN, STALE, Overlay

NO_SCRIPT = b"-NOSCRIPT No matching script. Please use EVAL.\r\n"
LEADERLESS_UNSUPPORTED = (
    b"-ERR keyspace '%b' is leaderless and does not support scripts: nothing was done; use a raft, "
    b"chain or primary-backup keyspace\r\n"
)
SCRIPT_CONTENTION_ERROR = (
    b"-TRYAGAIN the script kept conflicting with concurrent writes to its keys: nothing was done; "
    b"try again\r\n"
)
KEY_OUTSIDE_SHARD = (
    b"-CROSSSLOT the script accessed an undeclared key outside its shard of keyspace '%b': pass the "
    b"key in KEYS\r\n"
)

WAIT_REPLIES = {b"WAIT": b":0\r\n", b"WAITAOF": b"*2\r\n:0\r\n:0\r\n"}
"""The replies to WAIT and WAITAOF inside a script, whose writes have not reached any replica yet."""

UNKNOWN_COMMAND = b"-ERR Unknown command called from script\r\n"
WRONG_ARITY = b"-ERR Wrong number of args calling command from script\r\n"
WRITES_TOO_MUCH = b"-ERR a script can write at most %d bytes; split the work into several calls\r\n"
MAX_BATCH_WORK = 3_000_000
"""The work after which no further script joins a batch; see `LuaLimits.slice_work`."""
MAX_PROXIED_SCRIPTS = 64
"""The maximum number of pipelined scripts in one proxied request, where each carries its source."""
QUEUED_COMMAND_WORK = 2000
"""The work of one command of a transaction, apart from that of its script."""
ARGUMENTS_PER_WRITE = 3
"""The assumed number of arguments of a script's write, for estimating how long its commit takes."""
MIN_ATTEMPTS = 6
"""The number of attempts that a script gets even if the request deadline has passed."""
HOLD_DELAY_NS = 20 * MILLISECOND_NS
"""How long a long script waits after it has asked for a hold, so that the writes in flight are applied."""


class ScriptCall(NamedTuple):
    """A parsed EVAL, EVALSHA or FCALL command."""

    program: Program
    keys: list[bytes]
    args: list[bytes]
    read_only: bool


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
    _pending_bytes: int = 0
    """The total size of the unanswered requests, for backpressure."""
    _queues: dict[int, SpeculationQueue] = field(default_factory=dict)
    """The requests that are waiting or in flight, by group number."""
    _dirty_groups: dict[int, None] = field(default_factory=dict)
    """The groups whose queues may have a runnable request, as an ordered set."""
    _work: int = 0
    """The total work of all scripts so far; see `LuaLimits.slice_work`."""

    def __post_init__(self) -> None:
        self.lua = new_interpreter(self.context)
        self.cache = ScriptCache(self.context, self.peers, self.lua)
        self._clock = ScriptClock(self.context)
        self._statuses = self.long_scripts.statuses
        self._statuses.watch(self._schedule)
        self.functions = FunctionLibraries(self.context, self.lua, self.library_sources)
        self.handlers: dict[str, Handler] = {
            "script|load": self.cache.load,
            "script|exists": self.cache.exists,
            "script|flush": self.cache.flush,
            "script|kill": ignoring_arguments(lambda: self.long_scripts.kill(is_function=False)),
        }
        self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        self.lua.timeout_ms = self.context.settings.number("comity-script-milliseconds")

    # -- client requests

    def submit(self, request: ClientRequest) -> None:
        """Handle EVAL, EVALSHA, FCALL and their read-only variants."""
        connection, info, args = request.connection, request.info, request.commands[0]
        if connection.proxied_group == REROUTED:
            self.clients.answer(connection, MOVED)
            return
        group = self.router.tables[connection.database].route_command(info, args)
        try:
            script_call = self._parse_call(args)
        except ScriptError as error:
            self.clients.answer(connection, replies.error(error.text))
            return
        program = script_call.program
        if group is self.router.multi_group_placeholder and self.cross_shard.is_enabled:
            execute = partial(self._evaluate, group, connection, script_call)
            requeue = partial(self.clients.requeue_commands, connection, [args], hold=True)
            keys = [(connection.database, key) for key in script_call.keys]
            self.cross_shard.begin(connection, info, keys, execute, requeue)
            return
        rejection = self.rejection(group)
        if rejection is None and program.declares_flags and not {"allow-oom", "no-writes"} & {*program.flags}:
            rejection = group.oom_rejection()
        if rejection is HELD:
            self.clients.parked.requeue_and_park(connection, args)
        elif rejection is not None:
            _reroute_if_moved(connection, rejection)
            self.clients.answer(connection, rejection)
        elif not isinstance(group, LocalReplica):  # No local replica: proxy the script to one.
            whole = _with_source(args, program)
            proxied = ClientRequest(connection, group, info, LOG, LINEARIZABLE, [whole], self.context.now_ns)
            group.check_command(proxied, info, whole)
            self._add_pipelined_to_proxied(group, proxied)
            group.submit(proxied)
        else:
            execute = partial(self._evaluate, group, connection, script_call)
            footprint = frozenset([connection.number, *script_call.keys] if script_call.keys else ())
            request = self._new_request(connection, group, info, sum(map(len, args)))
            requeue = partial(self.clients.requeue_commands, connection, [args], hold=True)
            self._submit(group.number, SpeculativeRequest(request, execute, footprint, requeue), args)

    def _add_pipelined_to_proxied(self, group: GroupHandle, proxied: ClientRequest) -> None:
        """Add the scripts that follow a proxied one on its connection to the same request."""
        connection = proxied.connection
        while proxied.count < MAX_PROXIED_SCRIPTS and (found := self._peek_call(group, connection)):
            info, args, script_call = found
            whole = _with_source(args, script_call.program)
            if group.check_command(proxied, info, whole) is not None:
                return
            take_script(connection, info, sum(map(len, args)))
            proxied.commands.append(whole)
            proxied.count += 1

    def _peek_call(
        self, group: GroupHandle, connection: Connection
    ) -> tuple[CommandInfo, list[bytes], ScriptCall] | None:
        """Return a connection's next command if it is a valid script that can join a batch for `group`."""
        info = peek_script(self.admission, connection)
        if info is None or group.oom_rejection() is not None:
            return None
        args = connection.queue[0]
        if self.router.tables[connection.database].route_command(info, args) is not group:
            return None
        try:
            return info, args, self._parse_call(args)
        except ScriptError:
            return None

    def rejection(self, group: GroupHandle) -> bytes | None:
        """Return the error if the group cannot run scripts now, or None if it can."""
        rejection = self.admission.rejection_ignoring_scripts(group, write=True)
        if rejection is None and (errors := self.context.script_rejections.get(group.number)):
            rejection = (
                None if errors[1] is HELD else errors[1]
            )  # During a hold, scripts wait in their queue.
        return (
            rejection
            if rejection is not None or group.has_log
            else LEADERLESS_UNSUPPORTED % group.keyspace_name.encode()
        )

    def _parse_call(self, args: list[bytes]) -> ScriptCall:
        """Parse a script command and look up its script or function. Raises `ScriptError`."""
        name = args[0].upper()
        function = self.functions.find(args[1]) if name.startswith(b"FCALL") else None
        if function is None and name.startswith(b"FCALL"):
            raise ScriptError(b"ERR Function not found")
        try:
            count = integer(args[2])
        except CommandError as error:
            raise ScriptError(b"ERR Bad number of keys provided" if function else error.text) from None
        if count < 0:
            raise ScriptError(b"ERR Number of keys can't be negative")
        if count > len(args) - 3:
            raise ScriptError(b"ERR Number of keys can't be greater than number of args")
        read_only = name.endswith(b"_RO")
        if function is not None:
            program = function
            if read_only and "no-writes" not in function.flags:
                raise ScriptError(b"ERR Can not execute a script with write flag using *_ro command.")
        else:
            sha = args[1].lower() if name.startswith(b"EVALSHA") else self.cache.register(args[1])
            if sha not in self.cache.programs:
                raise ScriptError(NO_SCRIPT[1:-2])
            program = self.cache.programs[sha]
        read_only = read_only or "no-writes" in program.flags
        return ScriptCall(program, args[3 : 3 + count], args[3 + count :], read_only)

    def _evaluate(
        self, group: GroupHandle, connection: Connection, script_call: ScriptCall, overlay: Overlay
    ) -> bytes:
        """Run a script or function on an overlay, which buffers its writes, and return its reply."""
        program, keys, words, read_only = script_call
        limit = self.context.request_limits.transaction_bytes
        oom_error = None if "allow-oom" in program.flags else group.oom_rejection()

        database, on_one_group = self.router.database_of(group.number), overlay.underlying.has_all_keys
        table = self.router.tables[database]
        only, access = table.sole_owner, self.admission.access
        guarded = connection.permissions is not None and not connection.permissions.unrestricted

        def call(words: list[bytes]) -> bytes:
            """Execute one `redis.call` of the script on the overlay, and return the encoded reply."""
            if self.clients.monitor.monitors:
                self.clients.monitor.broadcast_command(overlay.selected_database(database), "lua", words)
            command = find(words[0])
            if command is None:
                return UNKNOWN_COMMAND
            if not arity_fits(command, len(words)):
                return WRONG_ARITY
            if (
                guarded
                and (
                    denial := access.script_rejection(
                        connection, command, words, overlay.selected_database(database)
                    )
                )
                is not None
            ):
                return denial
            name = command.name
            if "in_script" in command.flags:
                return (
                    self.run_local(connection, self.admission.command_index.by_name[name], words) or resp.OK
                )
            if name in WAIT_REPLIES:
                return WAIT_REPLIES[name]
            if "write" in command.flags or name in PUBLISH_COMMANDS:
                overlay.written_bytes += sum(map(len, words))
                if overlay.written_bytes > limit:
                    return WRITES_TOO_MUCH % limit
                if name in PUBLISH_COMMANDS:
                    overlay.effects.append(words)  # The message is sent after the commit.
                    return resp.integer(self.publisher.count_receivers(connection, words))
                if read_only:
                    return b"-ERR Write commands are not allowed from read-only scripts.\r\n"
                if oom_error is not None and "denyoom" in command.flags:
                    return oom_error
            if connection.tracking is not None:
                connection.tracking.script_reads.update(keys_read(words))
            if name in DATABASE_COMMANDS and on_one_group:
                reply = call_on_one_group(self.cross_shard.databases, connection, database, overlay, words)
                if reply is not None:
                    return reply
            if name in FLUSH_COMMANDS:
                overlay.script_flushed_all |= name == b"FLUSHALL" and self.context.format >= WITH_DATABASES
                if on_one_group and (
                    reply := flush_on_one_group(self.cross_shard.databases, group, overlay, name)
                ):
                    return reply
            if only is None and on_one_group:
                of_key = table.route_key
                if any(of_key(key) is not group for key in keys_of(command, words)):
                    return KEY_OUTSIDE_SHARD % group.keyspace_name.encode()
            return overlay.call(words, command)

        def is_permitted(words: list[bytes]) -> bool | None:
            """Return whether the client's ACLs allow a command, or None if it is unknown or has the wrong
            arity.
            """
            command = find(words[0])
            if command is None or not arity_fits(command, len(words)):
                return None
            return (
                not guarded
                or connection.permissions is None
                or connection.permissions.denial(command, words, overlay.selected_database(database)) is None
            )

        overlay.set_protocol(2)
        long_script = self.long_scripts.current
        lua = self.lua if long_script is None or long_script.lua is None else long_script.lua
        lua.is_permitted = is_permitted
        end_slice = (lambda: OUTGROWN) if long_script is None else long_script.end_slice
        run_command: Call = call
        observed = guarded or connection.tracking is not None or self.clients.monitor.monitors
        if on_one_group and not observed:
            owns_key = None if only is not None else lambda key: table.route_key(key) is group
            run_command = with_fast_path(call, overlay, 0 if read_only or oom_error else limit, owns_key)
        reply = lua.run(
            program, keys, words, run_command, overlay.set_protocol, connection.protocol, end_slice
        )
        self._work += lua.work
        if lua.exceeded_size_limit and long_script is None:
            overlay.abort_reason = OUTGROWN
        elif lua.aborted:
            overlay.abort_reason = overlay.abort_reason or reply
        return reply

    # -- speculative execution

    def _new_request(
        self, connection: Connection, group: GroupHandle, info: CommandInfo, size: int
    ) -> ClientRequest:
        return ClientRequest(connection, group, info, LOG, LINEARIZABLE, [], self.context.now_ns, size)

    def _submit(self, number: int, item: SpeculativeRequest, args: list[bytes]) -> None:
        """Queue a request for speculative execution, or reject it if too many bytes are pending."""
        connection = item.request.connection
        if self._pending_bytes >= self.context.bounds.waiting_bytes:
            self.clients.answer(connection, OVERLOADED)
            return
        self._pending_bytes += item.request.size
        connection.add_outstanding(LOG, number)
        connection.original_command = args  # Keeps later commands from being pipelined with this one.
        self._queues.setdefault(number, SpeculationQueue()).incoming.append(item)
        self._schedule(number)

    def _schedule(self, number: int) -> None:
        """Mark a group's queue for the next `tick`."""
        self._dirty_groups[number] = self.context.dirty_groups[number] = None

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

        def execute(overlay: Overlay) -> bytes:
            long_script, results = self.long_scripts.current, []
            slice_work = (SHORT_SCRIPT_LIMITS if long_script is None else LONG_SCRIPT_LIMITS).slice_work
            max_work = self._work + slice_work
            for given in commands:
                if self._work > max_work and not overlay.abort_reason:  # Many short scripts add up.
                    overlay.abort_reason = OUTGROWN if long_script is None else long_script.end_slice()
                    max_work = self._work + slice_work
                results.append(self.run_queued_command(group, connection, overlay, given))
                self._work += QUEUED_COMMAND_WORK
            return resp.array(results)

        size = sum([len(word) for given in commands for word in given if isinstance(word, bytes)])
        request = self._new_request(connection, group, info, size)
        self._submit(
            group.number,
            SpeculativeRequest(request, execute, frozenset(), requeue, tuple(watches)),
            [b"EXEC"],
        )

    def run_queued_command(
        self, group: GroupHandle, connection: Connection, overlay: Overlay, given: list[bytes] | bytes
    ) -> bytes:
        """Run one command of a MULTI/EXEC transaction on the overlay that buffers its writes, and return the
        reply. If `given` is already a reply, return it.
        """
        if isinstance(given, bytes):
            return given
        if overlay.abort_reason:
            return overlay.abort_reason
        overlay.begin_command()
        if not self.admission.command_index.by_name[given[0].upper()].runs_script:
            overlay.set_protocol(connection.protocol)
            if connection.tracking is not None:
                connection.tracking.script_reads.update(keys_read(given))
            return overlay.execute_in_transaction(given)
        try:
            script_call = self._parse_call(given)
        except ScriptError as error:
            return replies.error(error.text)
        return self._evaluate(group, connection, script_call, overlay)

    def requeue_pending(self, number: int) -> None:
        """Requeue a group's requests that are not yet proposed, because its keys may have a new owner."""
        queue = self._queues.get(number)
        if queue is not None:
            items = [*queue.deferred, *queue.incoming]
            queue.deferred.clear()
            queue.incoming.clear()
            self._requeue(items)
            self.long_scripts.interrupt(number, HELD)
            self._schedule(number)

    def _requeue(self, items: list[SpeculativeRequest]) -> None:
        self._pending_bytes -= sum([item.request.size for item in items])
        for item in reversed(items):
            item.requeue()

    @property
    def has_pending_work(self) -> bool:
        """Whether a queue may have a runnable request, so that `tick` should be called."""
        return bool(self._dirty_groups)

    def tick(self) -> None:
        """For each group, speculatively execute one batch of queued scripts and transactions that share no
        key with those in flight, and propose their writes to the group's log.
        """
        dirty, self._dirty_groups = self._dirty_groups, {}
        for number in dirty:
            queue = self._queues.get(number)
            if queue is None:  # All its requests were rejected in the meantime.
                continue
            group = self.router.serving_handle(number)
            rejection = self.rejection(group) if isinstance(group, LocalReplica) else MOVED
            waits = rejection is None and (queue.long_request is not None or self._statuses.must_wait(number))
            while not waits and (items := queue.pop_runnable()):
                if rejection is HELD:
                    self._requeue(items)
                    continue
                if rejection is not None:
                    self._answer(items, [rejection] * len(items))
                    continue
                disconnected = [item for item in items if item.request.connection.closed]
                # Only releases them: the clients have disconnected.
                self._answer(disconnected, [resp.OK] * len(disconnected))
                if live := [item for item in items if not item.request.connection.closed]:
                    assert isinstance(group, LogReplicaBase)  # Any other group was rejected above.
                    self._speculate(group, queue, live)
                    break
            if self._statuses.holds_writes(number) and not queue.has_starving_request:
                self._statuses.update(number, holds_writes=False)
            if not (queue.incoming or queue.in_flight or queue.long_request):
                del self._queues[number]

    def _speculate(
        self, group: LogReplicaBase, queue: SpeculationQueue, items: list[SpeculativeRequest]
    ) -> None:
        """Execute requests in order on one overlay above the replica's state, and propose their writes with
        the versions of the keys that they read.
        """
        if items[0].is_long:
            queue.incoming.extendleft(reversed(items[1:]))
            self._start_long_script(group, queue, items[0])
            return
        if any(item.is_starving for item in items):
            self._statuses.update(group.number, holds_writes=True)
        below = group.machine.context
        below.prefetch(
            [element for item in items for element in item.footprint if isinstance(element, bytes)]
        )
        overlay = self._clock.new_overlay(group)
        # Normally the batch is one log command. After a conflict, split it by keys, so that a retried request
        # cannot keep aborting unrelated ones.
        split = any(item.conflicts for item in items)
        combined, size, position = ConflictSet(), 0, 0
        by_key: dict[object, ConflictSet] = {None: combined}
        max_size, max_work = self.context.bounds.batch_bytes, self._work + MAX_BATCH_WORK
        waiting = deque(items)
        # The first scripts of all connections go first, so that one pipeline cannot fill the batch.
        pipelines: deque[SpeculativeRequest] = deque()
        # An overlay that holds the writes of an aborted script is unusable.
        while not overlay.abort_reason and size <= max_size and self._work <= max_work:
            if waiting:
                if waiting[0].is_long:
                    break
                item = waiting.popleft()
            elif not pipelines:
                break
            elif (following := self._take_pipelined(group, pipelines.pop())) is not None:
                item = following
            else:
                continue
            _execute_on_overlay(item, overlay)
            if overlay.abort_reason in (OUTGROWN, NEEDS_OTHER_DATABASE, NEEDS_CATALOGUE):
                if item.is_pipelined:
                    self._requeue([item])
                elif overlay.abort_reason == NEEDS_OTHER_DATABASE:
                    self._run_across_databases(group, item)
                elif overlay.abort_reason == NEEDS_CATALOGUE:
                    self._catch_up_and_retry(group, item)
                else:
                    item.is_long, item.footprint = True, frozenset()
                    waiting.appendleft(item)
                break
            connection = item.request.connection
            size += overlay.written_bytes + len(item.reply) + item.request.size * item.is_pipelined
            footprint = {*overlay.touched_keys, *item.footprint, connection.number}
            conflict_set = (
                merge_overlapping(by_key, footprint if item.conflicts else {*footprint, None})
                if split
                else combined
            )
            conflict_set.add(position, item, overlay.effects, footprint)
            position += 1
            # A retry stays small, because its repetition is the likeliest to be wasted.
            if connection.queue and item.request.info.runs_script and not item.conflicts:
                pipelines.append(item)
        if waiting:
            queue.incoming.extendleft(reversed(waiting))
            self._schedule(group.number)
        for conflict_set in {
            id(conflict_set): conflict_set for conflict_set in by_key.values() if conflict_set.items
        }.values():
            self._propose(group, queue, overlay, conflict_set)

    def _run_across_databases(self, group: GroupHandle, item: SpeculativeRequest) -> None:
        """Pass a request to the cross-shard executor, because its script needs another database."""
        request, database = item.request, self.router.database_of(group.number)
        self._pending_bytes -= request.size
        request.connection.outstanding -= 1  # The other executor counts the command as outstanding again.
        keys = sorted([(database, key) for key in item.footprint if isinstance(key, bytes)])
        watches = [(database, watch) for watch in item.watches]
        self.cross_shard.begin(
            request.connection, request.info, keys, item.execute, item.requeue, watches, database
        )

    def _catch_up_and_retry(self, group: GroupHandle, item: SpeculativeRequest) -> None:
        """Queue a request again once this node knows all the databases that its FLUSHALL must empty."""
        catalogue_version = self.context.catalogue_version

        def done(error: bytes | None) -> None:
            if error is not None and error is not HELD:
                self._answer([item], [error])
            elif error is HELD or self.context.catalogue_version != catalogue_version:
                self._requeue([item])  # Its keys may have a new owner.
            else:
                item.is_caught_up = True
                self._queues.setdefault(group.number, SpeculationQueue()).incoming.appendleft(item)
                self._schedule(group.number)

        self.cross_shard.databases.catch_up_for_script(done)

    def _take_pipelined(self, group: LogReplicaBase, before: SpeculativeRequest) -> SpeculativeRequest | None:
        """Dequeue the script that follows `before` on its connection, if it can join the same batch."""
        connection = before.request.connection
        found = self._peek_call(group, connection)
        if found is None or connection.outstanding >= self.context.bounds.batch_commands:
            return None
        info, args, script_call = found
        size = sum(map(len, args))
        take_script(connection, info, size)
        connection.outstanding += 1
        self._pending_bytes += size
        return SpeculativeRequest(
            self._new_request(connection, group, info, size),
            partial(self._evaluate, group, connection, script_call),
            frozenset(script_call.keys),
            partial(return_script, connection, info, size, args),
            is_pipelined=True,
        )

    def _start_long_script(
        self, group: LogReplicaBase, queue: SpeculationQueue, item: SpeculativeRequest
    ) -> None:
        """Run a request in slices, while the replica keeps applying its log."""
        number, start_ns, swap_epoch = group.number, self.context.now_ns, group.swap_epoch
        if item.is_starving:
            self._statuses.update(number, holds_writes=True)
            start_ns += HOLD_DELAY_NS
        overlay: Overlay | None = None

        def check() -> bytes:
            """Return why the script must be interrupted (`HELD` or `STALE`), or b"" if it may continue."""
            nonlocal overlay
            below = group.machine.context
            if self.router.serving_handle(number) is not group or group.closed_reason:
                return HELD
            if group.swap_epoch != swap_epoch:
                return HELD
            overlay = overlay or self._clock.new_overlay(group)
            if overlay.underlying is not below or group.installing_snapshot:
                return STALE
            self._expect_commit(overlay, len(overlay.effects), overlay.written_bytes)
            if below.index >= overlay.index:
                overlay.expect_changes()
            return STALE if overlay.abort_reason == STALE else b""

        def execute() -> None:
            if overlay is not None and not script.interruption:
                _execute_on_overlay(item, overlay)
                script.end_slice()  # Encoding the writes takes a slice of its own.

        def on_finished(interruption: bytes) -> None:
            """Propose the script's writes, or else requeue, retry, reject or hand over the request."""
            queue.long_request = None
            self._schedule(number)
            if interruption == HELD:
                self._requeue([item])
            elif interruption not in (b"", STALE):
                self._answer([item], [interruption])
            elif interruption or overlay is None or overlay.abort_reason == STALE:
                self._retry(queue, [item])
            elif overlay.abort_reason == NEEDS_OTHER_DATABASE:
                self._run_across_databases(group, item)
            elif overlay.abort_reason == NEEDS_CATALOGUE:
                self._catch_up_and_retry(group, item)
            else:
                conflict_set = ConflictSet()
                footprint = {*overlay.touched_keys, item.request.connection.number}
                conflict_set.add(0, item, overlay.effects, footprint)
                self._propose(group, queue, overlay, conflict_set)

        queue.long_request = item
        command = item.request.connection.original_command or ()
        script = LongScript(number, execute, on_finished, check, start_ns, command)
        self.long_scripts.start(script)

    def _propose(
        self, group: LogReplicaBase, queue: SpeculationQueue, overlay: Overlay, conflict_set: ConflictSet
    ) -> None:
        """Submit the reads and writes of a set of executed requests to the log."""
        conflict_set.swap_epoch = group.swap_epoch
        queue.on_proposed(conflict_set)
        data: list[list[bytes]] = []
        for position in sorted(conflict_set.effects):
            for words in conflict_set.effects[position]:
                publishes = words[0].upper() in PUBLISH_COMMANDS
                (conflict_set.publications if publishes else data).append(words)
        reads = self._read_set(overlay, conflict_set)
        command = encode_effects(
            with_format_check(reads, overlay.format) if data else reads, data, overlay.now_ms
        )
        self._expect_commit(overlay, len(data), len(command[2]))
        submit(group, [command], partial(self._on_applied, group, self.context.wall_ms, conflict_set))

    def _expect_commit(self, overlay: Overlay, write_count: int, size: int) -> None:
        """Extend the cluster's timeouts if replicas will take long to apply an overlay's writes."""
        self.context.timeout_extension.expect_request(
            ARGUMENTS_PER_WRITE * write_count + len(overlay.reads), size
        )

    def _read_set(self, overlay: Overlay, conflict_set: ConflictSet) -> list[Read]:
        """Return the keys, with versions, that a set of requests has watched or read. The requests' writes
        are applied only if none of these keys has changed.
        """
        watches = [watch for item in conflict_set.items.values() for watch in item.watches]
        reads = [overlay.reads[key] for key in sorted(overlay.reads.keys() & conflict_set.footprint)]
        return [*watches, *(map(ignoring_deletions, reads) if overlay.format >= WITH_DATABASES else reads)]

    def _on_applied(
        self, group: LogReplicaBase, proposed_ms: int, conflict_set: ConflictSet, results: list[bytes]
    ) -> None:
        """Handle the log's result for a set of speculatively executed requests: reply to their clients,
        requeue them if their keys are migrating, or execute them again if a key that they read has changed.
        """
        number = group.number
        if results[0][:1] != b"-":
            self._clock.on_applied(group, proposed_ms)
        queue = self._queues[number]
        queue.on_completed(conflict_set)
        items = [conflict_set.items[position] for position in sorted(conflict_set.items)]
        if len(items) > 1:  # The writes cannot be attributed to single clients; see `Tracking.noloop`.
            for item in items:
                item.request.mode = READ
        swapped = self.router.serving_handle(number).swap_epoch != conflict_set.swap_epoch
        if results[0] == HELD or (swapped and results[0][:1] not in b"+-"):
            self._requeue(items)
        elif results[0][:1] == b"-":
            self._answer(items, results * len(items))
        elif results[0] == resp.OK:
            self._answer(items, [item.reply for item in items])
            for words in conflict_set.publications:
                self.publisher.publish(words)
        else:
            self._retry(queue, items)
        self._schedule(number)

    def _retry(self, queue: SpeculationQueue, items: list[SpeculativeRequest]) -> None:
        """Queue requests again after a conflict, and reject those that have run out of both attempts and
        time. Pipelined scripts go back to their connection's queue instead.
        """
        self._requeue([item for item in items if item.is_pipelined])
        late = self.context.now_ns - self.context.request_timeout_ns
        for item in reversed([item for item in items if not item.is_pipelined]):
            item.conflicts, item.footprint = item.conflicts + 1, frozenset()  # It may access undeclared keys.
            if item.conflicts >= MIN_ATTEMPTS and item.request.arrived_ns <= late:
                self._answer([item], [SCRIPT_CONTENTION_ERROR])
            else:
                queue.incoming.appendleft(item)

    def _answer(self, items: list[SpeculativeRequest], results: list[bytes]) -> None:
        self._pending_bytes -= sum([item.request.size for item in items])
        for item, reply in zip(items, results, strict=True):
            _reroute_if_moved(item.request.connection, reply)
        self.clients.deliver([item.request for item in items], results)


def _reroute_if_moved(connection: Connection, reply: bytes) -> None:
    """If a proxied script is rejected as misrouted, reject those behind it too, for the sender to retry."""
    if reply is MOVED and connection.proxied_group != NO_GROUP:
        connection.proxied_group = REROUTED


def _with_source(args: list[bytes], program: Program) -> list[bytes]:
    """Return a script command in a form that does not depend on the receiver's script cache."""
    if program.is_function:
        return args
    return [b"EVAL_RO" if args[0].upper().endswith(b"_RO") else b"EVAL", program.text, *args[2:]]


def _execute_on_overlay(item: SpeculativeRequest, overlay: Overlay) -> None:
    """Execute a request speculatively and store its reply. If a watched key has changed, skip the execution
    and store a null reply, as EXEC does.
    """
    overlay.touched_keys.clear()
    overlay.effects, overlay.written_bytes, overlay.script_flushed_all = [], 0, False
    if not item.watches or all(overlay.underlying.unchanged(*watch) for watch in item.watches):
        item.reply = item.execute(overlay)
    else:
        item.watches, item.reply = (), resp.null_array(item.request.connection.protocol)
    if overlay.script_flushed_all and not item.is_caught_up:
        overlay.abort_reason = overlay.abort_reason or NEEDS_CATALOGUE
    if overlay.abort_reason:
        item.reply, overlay.effects = overlay.abort_reason, []
