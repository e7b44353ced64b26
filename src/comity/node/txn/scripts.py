"""EVAL, EVALSHA, FCALL and SCRIPT, and transactions that contain scripts.

A script runs on one node only, speculatively, on an overlay above the replica's applied state. Its read set,
with versions, and its writes are replicated. If a key that it read has changed by then, none of the writes is
applied and the script runs again. Scripts that arrive while others are in flight run as a batch, each seeing
the writes of the earlier ones, so that many scripts on one key still make progress.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from comity.formats import resp
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import CommandGroup, Connection
from comity.node.dispatch.local import Commands, Handler, always
from comity.node.dispatch.tracking import keys_read
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import submit
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.node.groups.peers import Peers
from comity.node.runtime import messages
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.node.txn.cross_shard import PUBLISHING, CrossShardExecutor
from comity.node.txn.functions import FunctionLibraries
from comity.node.txn.publisher import ScriptPublisher
from comity.node.txn.speculation import ConflictSet, SpeculationQueue, SpeculativeRequest, joined
from comity.replica import LINEARIZABLE
from comity.store import replies
from comity.store.command_table import arity_fits, find, keys_of
from comity.store.commands.arguments import integer
from comity.store.errors import CommandError
from comity.store.scripts.effects import Read, encode_effects
from comity.store.scripts.lua import Lua, Program, ScriptError, flags_of, sha_of
from comity.store.scripts.overlay import Overlay

NO_SCRIPT = b"-NOSCRIPT No matching script. Please use EVAL.\r\n"
NO_LOG = (
    b"-ERR keyspace '%b' is leaderless and does not support scripts: nothing was done; use a raft, "
    b"chain or primary-backup keyspace\r\n"
)
BUSY_KEYS = (
    b"-TRYAGAIN the script kept conflicting with concurrent writes to its keys: nothing was done; "
    b"try again\r\n"
)
ELSEWHERE = (
    b"-CROSSSLOT the script accessed an undeclared key outside its shard of keyspace '%b': pass the "
    b"key in KEYS\r\n"
)

NOWHERE_YET = {b"WAIT": b":0\r\n", b"WAITAOF": b"*2\r\n:0\r\n:0\r\n"}
"""The replies to WAIT and WAITAOF inside a script, whose writes have not reached any replica yet."""

UNKNOWN = b"-ERR Unknown command called from script\r\n"
WRONG_NUMBER = b"-ERR Wrong number of args calling command from script\r\n"
WRITES_TOO_MUCH = b"-ERR a script can write at most %d bytes; split the work into several calls\r\n"
NOT_BUSY = b"-NOTBUSY No scripts in execution right now.\r\n"
MOST_SCRIPT_BYTES = 1 << 20
SCRIPT_BYTES = 64 << 20
"""The capacity of the script cache. The oldest scripts are evicted first."""


class ScriptCall(NamedTuple):
    """A parsed EVAL, EVALSHA or FCALL command."""

    program: Program
    keys: list[bytes]
    words: list[bytes]
    reads_only: bool


@dataclass(eq=False)
class ScriptExecutor(Commands):
    """The executor of Lua scripts and functions for this node's clients."""

    peers: Peers
    own: Callable[[Connection, CommandInfo, list[bytes]], bytes | None]
    """Runs a command that the node answers itself, such as PING."""
    gathering: CrossShardExecutor
    """Runs the scripts whose keys are in several groups."""
    publisher: ScriptPublisher
    library_sources: Callable[[], Mapping[str, bytes]]
    """Returns the source code of the cluster's function libraries, by name."""
    programs: dict[bytes, Program] = field(default_factory=dict)
    """The script cache, by SHA-1."""
    _bytes: int = 0
    _held_bytes: int = 0
    """The total size of the unanswered requests, for backpressure."""
    _lines: dict[int, SpeculationQueue] = field(default_factory=dict)
    """The requests that are waiting or in flight, by group number."""
    _stirred: dict[int, None] = field(default_factory=dict)
    """The groups whose queues may have a runnable request, as an ordered set."""

    def __post_init__(self) -> None:
        self.lua = Lua(
            lambda level, text: self.context.note("script says", level=level, text=text),
            lambda: (self.context.wall_ms * 31 + self.context.node) & 0x7FFFFFFF,
        )
        self.functions = FunctionLibraries(self.context, self.lua, self.library_sources)
        self.handlers: dict[str, Handler] = {
            "script|load": self._load,
            "script|exists": self._exists,
            "script|flush": self._flush,
            "script|kill": always(lambda: NOT_BUSY),
        }
        self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        self.lua.timeout_ms = self.context.settings.number("comity-script-milliseconds")

    # -- client requests

    def take(self, run: CommandGroup) -> None:
        """Handle EVAL, EVALSHA, FCALL and their read-only variants."""
        connection, route, args = run.connection, run.route, run.commands[0]
        served = self.directory.route_command(route, args)
        try:
            asked = self._asked(args)
        except ScriptError as error:
            self.clients.answer(connection, replies.error(error.text))
            return
        program = asked.program
        if served is self.directory.several and self.gathering.possible:
            work = partial(self._evaluate, served, connection, asked)
            back = partial(self.clients.return_to, connection, [args], hold=True)
            self.gathering.begin(connection, route, asked.keys, work, back)
            return
        refusal = self.refusal(served)
        if refusal is None and program.declares and not {"allow-oom", "no-writes"} & {*program.flags}:
            refusal = served.oom_rejection()
        if refusal is HELD:
            self.clients.held.put_back(connection, args)
        elif refusal is not None:
            self.clients.answer(connection, refusal)
        elif not isinstance(served, LocalReplica):  # No local replica: proxy the script to one.
            whole = args if program.is_function else [b"EVAL", program.text, *args[2:]]
            elsewhere = CommandGroup(
                connection, served, route, LOG, LINEARIZABLE, [whole], self.context.now_ns
            )
            served.check_command(elsewhere, route, whole)
            served.take(elsewhere)
        else:
            work = partial(self._evaluate, served, connection, asked)
            marks = frozenset([connection.number, *asked.keys] if asked.keys else ())
            run = self._run(connection, served, route, sum(map(len, args)))
            back = partial(self.clients.return_to, connection, [args], hold=True)
            self._submit(served.number, SpeculativeRequest(run, work, marks, back), args)

    def refusal(self, served: GroupHandle) -> bytes | None:
        """Return the error if the group cannot run scripts now, or None if it can."""
        refusal = self.admission.refusal(served, write=True)
        return refusal if refusal is not None or served.has_log else NO_LOG % served.keyspace_name.encode()

    def _asked(self, args: list[bytes]) -> ScriptCall:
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
        reads_only = name.endswith(b"_RO")
        if function is not None:
            program = function
            if reads_only and "no-writes" not in function.flags:
                raise ScriptError(b"ERR Can not execute a script with write flag using *_ro command.")
        else:
            sha = args[1].lower() if name.startswith(b"EVALSHA") else self._remember(args[1])
            if sha not in self.programs:
                raise ScriptError(NO_SCRIPT[1:-2])
            program = self.programs[sha]
        reads_only = reads_only or "no-writes" in program.flags
        return ScriptCall(program, args[3 : 3 + count], args[3 + count :], reads_only)

    def _evaluate(
        self, served: GroupHandle, connection: Connection, asked: ScriptCall, trial: Overlay
    ) -> bytes:
        """Run a script or function on an overlay and return its reply."""
        program, keys, words, reads_only = asked
        most = self.context.bounds.transaction_bytes
        overfull = None if "allow-oom" in program.flags else served.oom_rejection()

        only, access = self.directory.sole_owner, self.admission.access
        guarded = connection.rights is not None and not connection.rights.unrestricted

        def call(words: list[bytes]) -> bytes:
            if self.clients.onlookers.monitors:
                self.clients.onlookers.show_words("lua", words)
            command = find(words[0])
            if command is None:
                return UNKNOWN
            if not arity_fits(command, len(words)):
                return WRONG_NUMBER
            if guarded and (refused := access.refusal_within(connection, command, words)) is not None:
                return refused
            name = command.name
            if "in_script" in command.flags:
                return self.own(connection, self.admission.routes.by_name[name], words) or resp.OK
            if name in NOWHERE_YET:
                return NOWHERE_YET[name]
            if "write" in command.flags or name in PUBLISHING:
                trial.written += sum(map(len, words))
                if trial.written > most:
                    return WRITES_TOO_MUCH % most
                if name in PUBLISHING:
                    trial.effects.append(words)
                    return b":0\r\n"  # Sent only after the commit, so the number of receivers is unknown.
                if reads_only:
                    return b"-ERR Write commands are not allowed from read-only scripts.\r\n"
                if overfull is not None and "denyoom" in command.flags:
                    return overfull
            if connection.tracking is not None:
                connection.tracking.reading.update(keys_read(words))
            if only is None and served is not self.directory.several:
                of_key = self.directory.route_key
                if any(of_key(key) is not served for key in keys_of(command, words)):
                    return ELSEWHERE % served.keyspace_name.encode()
            return trial.call(words, command)

        def may(words: list[bytes]) -> bool | None:
            command = find(words[0])
            if command is None or not arity_fits(command, len(words)):
                return None
            return (
                not guarded or connection.rights is None or connection.rights.denial(command, words) is None
            )

        trial.set_protocol(2)
        self.lua.is_permitted = may
        reply = self.lua.run(program, keys, words, call, trial.set_protocol, connection.protocol)
        if self.lua.aborted:
            trial.abort_reason = reply
        return reply

    # -- speculative execution

    def _run(
        self, connection: Connection, served: GroupHandle, route: CommandInfo, size: int
    ) -> CommandGroup:
        return CommandGroup(connection, served, route, LOG, LINEARIZABLE, [], self.context.now_ns, size)

    def _submit(self, number: int, item: SpeculativeRequest, args: list[bytes]) -> None:
        """Queue a request for speculative execution, or reject it if too many bytes are pending."""
        connection = item.run.connection
        if self._held_bytes >= self.context.bounds.waiting_bytes:
            self.clients.answer(connection, OVERLOADED)
            return
        self._held_bytes += item.run.size
        connection.begin(LOG, number)
        connection.whole = args  # Keeps later commands from being pipelined with this one.
        self._lines.setdefault(number, SpeculationQueue()).fresh.append(item)
        self._stir(number)

    def _stir(self, number: int) -> None:
        self._stirred[number] = self.context.stirred[number] = None

    def transaction(
        self,
        connection: Connection,
        served: GroupHandle,
        route: CommandInfo,
        commands: list[list[bytes] | bytes],
        watches: Collection[Read],
        back: Callable[[], None],
    ) -> None:
        """Submit a MULTI/EXEC transaction that contains scripts.

        Each element of `commands` is a command or a reply that is already known. `requeue` is called if the
        keys migrate.
        """

        def work(trial: Overlay) -> bytes:
            return resp.array([self.within(served, connection, trial, given) for given in commands])

        size = sum([len(word) for given in commands for word in given if isinstance(word, bytes)])
        run = self._run(connection, served, route, size)
        self._submit(
            served.number, SpeculativeRequest(run, work, frozenset(), back, tuple(watches)), [b"EXEC"]
        )

    def within(
        self, served: GroupHandle, connection: Connection, trial: Overlay, given: list[bytes] | bytes
    ) -> bytes:
        """Run one command of a transaction on the overlay. If `given` is already a reply, return it."""
        if isinstance(given, bytes):
            return given
        if not self.admission.routes.by_name[given[0].upper()].scripted:
            trial.set_protocol(connection.protocol)
            if connection.tracking is not None:
                connection.tracking.reading.update(keys_read(given))
            return trial.do(given)
        try:
            asked = self._asked(given)
        except ScriptError as error:
            return replies.error(error.text)
        return self._evaluate(served, connection, asked, trial)

    def recall(self, number: int) -> None:
        """Requeue a group's requests that are not yet proposed, because its keys may have a new owner."""
        line = self._lines.get(number)
        if line is not None:
            items = [*line.held, *line.fresh]
            line.held.clear()
            line.fresh.clear()
            self._return(items)

    def _return(self, items: list[SpeculativeRequest]) -> None:
        self._held_bytes -= sum([item.run.size for item in items])
        for item in reversed(items):
            item.back()

    @property
    def waits(self) -> bool:
        """Whether a queue may have a runnable request, so that `tick` should be called."""
        return bool(self._stirred)

    def consider(self) -> None:
        """Execute the queued requests that conflict with none in flight. Called in each pass of a turn."""
        stirred, self._stirred = self._stirred, {}
        for number in stirred:
            line = self._lines.get(number)
            if line is None:  # All its requests were rejected in the meantime.
                continue
            served = self.directory.serving(number)
            refusal = self.refusal(served) if isinstance(served, LocalReplica) else MOVED
            while items := line.take():
                if refusal is HELD:
                    self._return(items)
                    continue
                if refusal is not None:
                    self._answer(items, [refusal] * len(items))
                    continue
                gone = [item for item in items if item.run.connection.closed]
                # Only releases them: the clients have disconnected.
                self._answer(gone, [resp.OK] * len(gone))
                if wanted := [item for item in items if not item.run.connection.closed]:
                    assert isinstance(served, LogReplicaBase)  # Any other group was rejected above.
                    self._try(served, line, wanted)
                    break
            if not (line.fresh or line.under_way):
                del self._lines[number]

    def _try(self, served: LogReplicaBase, line: SpeculationQueue, items: list[SpeculativeRequest]) -> None:
        below = served.machine.context
        below.prefetch([mark for item in items for mark in item.marks if isinstance(mark, bytes)])
        trial = Overlay(below)
        # Normally the batch is one log command. After a conflict, split it by keys, so that a retried request
        # cannot keep aborting unrelated ones.
        apart = any(item.again for item in items)
        together, total = ConflictSet(), 0
        groups: dict[object, ConflictSet] = {None: together}
        for place, item in enumerate(items):
            if trial.abort_reason or total > self.context.bounds.transaction_bytes:
                # Run the rest on a new overlay: this one has an aborted script's writes, or fills a log
                # entry.
                line.fresh.extendleft(reversed(items[place:]))
                break
            _carry_out(item, trial)
            total += trial.written
            marks = {*trial.touched, *item.marks, item.run.connection.number}
            group = joined(groups, marks if item.again else {*marks, None}) if apart else together
            group.add(place, item, trial.effects, marks)
        for group in {id(group): group for group in groups.values() if group.items}.values():
            line.begin(group)
            reads = self._reads(trial, group)
            effects = [command for place in sorted(group.effects) for command in group.effects[place]]
            data: list[list[bytes]] = []
            for words in effects:
                publishes = words[0].upper() in PUBLISHING
                (group.publications if publishes else data).append(words)
            command = encode_effects(reads, data, trial.now_ms)
            submit(served, [command], partial(self._applied, served.number, group))

    def _reads(self, trial: Overlay, group: ConflictSet) -> list[Read]:
        """Return the key versions that must be unchanged for the conflict set's writes to be applied."""
        watches = [watch for item in group.items.values() for watch in item.watches]
        return [*watches, *(trial.reads[key] for key in sorted(trial.reads.keys() & group.marks))]

    def _applied(self, number: int, group: ConflictSet, answers: list[bytes]) -> None:
        """Handle the result of a replicated conflict set: reply, requeue, or retry after a version
        conflict.
        """
        line = self._lines[number]
        line.end(group)
        items = [group.items[place] for place in sorted(group.items)]
        if len(items) > 1:  # The writes cannot be attributed to single clients; see `Tracking.noloop`.
            for item in items:
                item.run.mode = READ
        if answers[0] == HELD:
            self._return(items)
        elif answers[0][:1] == b"-":
            self._answer(items, answers * len(items))
        elif answers[0] == resp.OK:
            self._answer(items, [item.reply for item in items])
            for words in group.publications:
                self.publisher.publish(words)
        else:
            late = self.context.now_ns - self.context.bounds.request_deadline_ns
            given_up = [item for item in items if item.run.arrived_ns <= late]
            self._answer(given_up, [BUSY_KEYS] * len(given_up))
            again = [item for item in items if item.run.arrived_ns > late]
            for item in again:
                item.again, item.marks = True, frozenset()  # It may access undeclared keys.
            line.fresh.extendleft(reversed(again))
        self._stir(number)

    def _answer(self, items: list[SpeculativeRequest], answers: list[bytes]) -> None:
        self._held_bytes -= sum([item.run.size for item in items])
        self.clients.deliver([item.run for item in items], answers)

    # -- SCRIPT

    def _remember(self, text: bytes) -> bytes:
        """Cache a script, broadcast it if new, and return its SHA-1. Raises `ScriptError` if it is
        invalid.
        """
        sha = sha_of(text)
        if sha not in self.programs:
            if len(text) > MOST_SCRIPT_BYTES:
                raise ScriptError(b"ERR a script can have at most %d bytes" % MOST_SCRIPT_BYTES)
            self.lua.check(sha, text)
            self._keep(sha, text)
            said = messages.encode(messages.Script(text))
            for peer in self.peers.up:
                self.context.send(peer, 0, messages.KIND_SCRIPT, said)
        return sha

    def _keep(self, sha: bytes, text: bytes) -> None:
        flags = flags_of(text)
        self.programs[sha] = Program(sha, text, flags=flags or (), declares=flags is not None)
        self._bytes += len(text)
        while self._bytes > SCRIPT_BYTES:
            oldest = next(iter(self.programs))
            self._bytes -= len(self.programs.pop(oldest).text)

    def on_script(self, peer: int, number: int, script: messages.Script) -> None:
        """Cache a script that a peer has broadcast, so that EVALSHA also works on this node."""
        text = script.text
        sha = sha_of(text)
        if sha not in self.programs:
            with suppress(ScriptError):  # An invalid script is not cached, so EVALSHA returns NOSCRIPT.
                self._keep(sha, text)

    def _load(self, connection: Connection, args: list[bytes]) -> bytes:
        try:
            return resp.bulk(self._remember(args[2]))
        except ScriptError as error:
            return replies.error(error.text)

    def _exists(self, connection: Connection, args: list[bytes]) -> bytes:
        return resp.array([resp.integer(sha.lower() in self.programs) for sha in args[2:]])

    def _flush(self, connection: Connection, args: list[bytes]) -> bytes:
        if len(args) > 3 or (args[2:] and args[2].upper() not in (b"ASYNC", b"SYNC")):
            return resp.error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
        self.programs.clear()
        self.lua.reset()
        self._bytes = 0
        return resp.OK


def _carry_out(item: SpeculativeRequest, trial: Overlay) -> None:
    """Execute a request on the overlay and store its reply, which is null if a watched key has changed."""
    trial.touched.clear()
    trial.effects, trial.written = [], 0
    if not item.watches or all(trial.below.unchanged(*watch) for watch in item.watches):
        item.reply = item.work(trial)
    else:
        item.watches, item.reply = (), resp.null_array(item.run.connection.protocol)
    if trial.abort_reason:
        item.reply, trial.effects = trial.abort_reason, []
