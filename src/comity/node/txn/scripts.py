"""EVAL, EVALSHA, SCRIPT; and transactions with scripts in them.

A script runs once, at the node of its client, on a state of its own above what is applied here. Into the log
goes what it has read, with versions, and what it has done; where a key has changed meanwhile, nothing of it
is done, and it runs again. Scripts that come while others are under way run together, each on what those
before it have done: so many on one key still get on.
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
"""On how many nodes is what a script has done, while it runs."""

UNKNOWN = b"-ERR Unknown command called from script\r\n"
WRONG_NUMBER = b"-ERR Wrong number of args calling command from script\r\n"
WRITES_TOO_MUCH = b"-ERR a script can write at most %d bytes; split the work into several calls\r\n"
NOT_BUSY = b"-NOTBUSY No scripts in execution right now.\r\n"
MOST_SCRIPT_BYTES = 1 << 20
SCRIPT_BYTES = 64 << 20
"""Of the scripts that are remembered; the oldest go."""


class ScriptCall(NamedTuple):
    """What a client wants to be run."""

    program: Program
    keys: list[bytes]
    words: list[bytes]
    reads_only: bool


@dataclass(eq=False)
class ScriptExecutor(Commands):
    """The scripts of this node's clients."""

    peers: Peers
    own: Callable[[Connection, CommandInfo, list[bytes]], bytes | None]
    """Carries out what this node answers itself."""
    gathering: CrossShardExecutor
    """Runs the scripts whose keys are in several groups."""
    publisher: ScriptPublisher
    library_sources: Callable[[], Mapping[str, bytes]]
    """Returns the source code of the cluster's function libraries, by name."""
    programs: dict[bytes, Program] = field(default_factory=dict)
    """By their SHA-1."""
    _bytes: int = 0
    _held_bytes: int = 0
    """Of what clients have sent and is not answered."""
    _lines: dict[int, SpeculationQueue] = field(default_factory=dict)
    """What is to be tried, by keyspace."""
    _stirred: dict[int, None] = field(default_factory=dict)
    """Keyspaces of which something may be tried now."""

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

    # -- what clients send

    def take(self, run: CommandGroup) -> None:
        """EVAL and the like."""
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
        elif not isinstance(served, LocalReplica):  # Others hold it, and run the script there.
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
        """Why nothing can be tried on a keyspace now."""
        refusal = self.admission.refusal(served, write=True)
        return refusal if refusal is not None or served.has_log else NO_LOG % served.keyspace_name.encode()

    def _asked(self, args: list[bytes]) -> ScriptCall:
        """The script or function that is meant, and what for. Raises `ScriptError`."""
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
        """Run a script or a function."""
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
                    return b":0\r\n"  # It is sent once the rest is done: nobody knows yet who listens then.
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

    # -- trying

    def _run(
        self, connection: Connection, served: GroupHandle, route: CommandInfo, size: int
    ) -> CommandGroup:
        return CommandGroup(connection, served, route, LOG, LINEARIZABLE, [], self.context.now_ns, size)

    def _submit(self, number: int, item: SpeculativeRequest, args: list[bytes]) -> None:
        """Have something tried, logged, and answered."""
        connection = item.run.connection
        if self._held_bytes >= self.context.bounds.waiting_bytes:
            self.clients.answer(connection, OVERLOADED)
            return
        self._held_bytes += item.run.size
        connection.begin(LOG, number)
        connection.whole = args  # Nothing joins it.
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
        """Carry out a transaction with scripts in it. commands: see `encode_exec`. back: see
        `SpeculativeRequest`.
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
        """Carry out a command of a transaction, or know its reply."""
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
        """Others may have the keys of a group now: what is not in its log yet goes where they are."""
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
        """Whether there may be something to try."""
        return bool(self._stirred)

    def consider(self) -> None:
        """Try what waits for nothing that is under way; called in each pass of a turn."""
        stirred, self._stirred = self._stirred, {}
        for number in stirred:
            line = self._lines.get(number)
            if line is None:  # All of it was refused meanwhile.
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
                self._answer(gone, [resp.OK] * len(gone))  # To nobody.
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
        # One command in the log for all; who was in vain there is by itself the next time.
        apart = any(item.again for item in items)
        together, total = ConflictSet(), 0
        groups: dict[object, ConflictSet] = {None: together}
        for place, item in enumerate(items):
            if trial.abort_reason or total > self.context.bounds.transaction_bytes:
                # What follows runs on another trial: without what was ended, or in another entry of the log.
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
        """What must not have changed when it is done."""
        watches = [watch for item in group.items.values() for watch in item.watches]
        return [*watches, *(trial.reads[key] for key in sorted(trial.reads.keys() & group.marks))]

    def _applied(self, number: int, group: ConflictSet, answers: list[bytes]) -> None:
        """The log has done what was tried; or not, for others were faster."""
        line = self._lines[number]
        line.end(group)
        items = [group.items[place] for place in sorted(group.items)]
        if len(items) > 1:  # Who has changed what cannot be told, see `Tracking.noloop`.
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
                item.again, item.marks = True, frozenset()  # It has keys that it had not named.
            line.fresh.extendleft(reversed(again))
        self._stir(number)

    def _answer(self, items: list[SpeculativeRequest], answers: list[bytes]) -> None:
        self._held_bytes -= sum([item.run.size for item in items])
        self.clients.deliver([item.run for item in items], answers)

    # -- SCRIPT

    def _remember(self, text: bytes) -> bytes:
        """Keep a script, and tell the other nodes; its SHA-1. Raises `ScriptError` where it is none."""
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
        """A client of another node has a script, and may send its SHA-1 here."""
        text = script.text
        sha = sha_of(text)
        if sha not in self.programs:
            with suppress(ScriptError):  # Then there is none: its client is told so.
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
    """Try an item, unless a key that it watches has changed; its reply, and what the trial knows of it."""
    trial.touched.clear()
    trial.effects, trial.written = [], 0
    if not item.watches or all(trial.below.unchanged(*watch) for watch in item.watches):
        item.reply = item.work(trial)
    else:
        item.watches, item.reply = (), resp.null_array(item.run.connection.protocol)
    if trial.abort_reason:
        item.reply, trial.effects = trial.abort_reason, []
