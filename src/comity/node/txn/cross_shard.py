"""Optimistic execution of commands, scripts and transactions that access keys of several groups.

This node fetches the keys and executes the request speculatively on an overlay. If the execution accesses
further keys, they are fetched too and the request is executed again. `TxnCoordinator` then commits the writes
in all groups, unless a key that was read has changed.

Of a large collection only the rows that the commands read are fetched, and only their edits are sent back.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from comity.formats import resp
from comity.formats.versions import WITH_ENTRY_FORMATS
from comity.node.clients.command_info import LOG, CommandInfo
from comity.node.clients.connection import NOBODY, CommandGroup, Connection
from comity.node.dispatch.local import Commands
from comity.node.dispatch.tracking import keys_read
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.node.txn.coordinator import CONTENDED, TxnCoordinator
from comity.node.txn.model import Txn, TxnParticipant
from comity.node.txn.read_only import ReadOnlyTxns
from comity.replica import LINEARIZABLE
from comity.store.command_table import keys_of, names_with
from comity.store.commands import excerpts, migration, two_phase
from comity.store.scripts.effects import Read
from comity.store.scripts.fetched_keys import FetchedKeys, run_on
from comity.store.scripts.overlay import Overlay

PUBLISHING = names_with("publishes")
MOST_ROUNDS = 100
"""The maximum number of rounds in which one request may fetch undeclared keys."""
TOO_MANY_ROUNDS = (
    b"-ERR the command accesses too many undeclared keys in other keyspaces or shards: nothing was "
    b"done; pass the keys as arguments\r\n"
)


ELSEWHERE = frozenset({HELD, MOVED, migration.MOVED})
"""The errors with which a group reports that its keys have migrated or are migrating."""


class CrossShardRequest(msgspec.Struct, eq=False):
    """The state of one client request that accesses keys of several groups."""

    run: CommandGroup
    keys: list[bytes]
    do: Callable[[Overlay], bytes]
    """Executes the request on an overlay and returns the reply."""
    back: Callable[[], None]
    watches: tuple[Read, ...] = ()
    found: FetchedKeys | None = None
    awaited: int = 0
    rounds: int = 0
    tries: int = 0
    """The number of earlier attempts that were aborted by a conflict."""
    turn: Collection[bytes] = ()
    """The keys reserved for this request in the wait queue; other transactions of this node wait for them."""
    size: int = 0
    """The size in bytes of the fetched data."""
    reply: bytes = b""
    """The error that a fetch ended with, or empty."""
    version: int = 0
    """The catalogue version with which the keys were routed to groups."""


def _done(_: list[bytes]) -> bytes:
    return resp.OK


@dataclass(eq=False)
class CrossShardExecutor(Commands):
    """The executor that fetches keys from several groups, runs a request on them, and commits its writes."""

    across: TxnCoordinator
    collects: ReadOnlyTxns
    publish: Callable[[list[bytes]], None]
    """Sends a message that a script has published."""
    _drawn: int = 0
    _held_bytes: int = 0
    """The total size of the fetched data that requests still hold, for backpressure."""

    @property
    def possible(self) -> bool:
        """Whether the cluster format version supports cross-shard transactions."""
        return self.across.possible

    def take(self, run: CommandGroup) -> None:
        """Execute a single command whose keys are in several groups."""
        connection, route, args = run.connection, run.route, run.commands[0]
        back = partial(self.clients.return_to, connection, [args], hold=True)
        if route.name != "mset" or len(args) % 2 == 0:
            if connection.tracking is not None:
                connection.tracking.reading.update(keys_read(args))
            self.begin(connection, route, keys_of(route.command, args), lambda trial: trial.do(args), back)
            return
        sets = [
            (self.directory.route_key(args[at]), [b"SET", args[at], args[at + 1]])
            for at in range(1, len(args), 2)
        ]
        refusal = self.across.execute(connection, route, sets, (), _done, back, adds=True)
        if refusal is not None:
            self.clients.answer(connection, refusal)

    def watch(self, connection: Connection, keys: list[bytes], back: Callable[[], None]) -> bytes | None:
        """Start a WATCH of keys in several groups. Return an error, or None if the reply comes later."""
        parts: dict[int, tuple[GroupHandle, list[bytes]]] = {}
        for key in dict.fromkeys(keys):
            served = self.directory.route_key(key)
            parts.setdefault(served.number, (served, []))[1].append(key)
        refusal = self.across.refusal([served for served, _ in parts.values()])
        if refusal is HELD:
            connection.outstanding += 1
            back()
            return None
        if refusal is not None:
            return refusal
        connection.begin(LOG, NOBODY)
        route = self.admission.routes.by_name[b"WATCH"]
        run = CommandGroup(connection, self, route, LOG, LINEARIZABLE, [], self.context.now_ns)
        awaited = set(parts)

        def seen(number: int, some: list[bytes], replies: list[bytes]) -> None:
            awaited.discard(number)
            if run.done:
                return
            if replies[0][:1] != b"$":
                if replies[0] in ELSEWHERE:
                    run.done = True
                    back()
                else:
                    self.clients.deliver([run], [replies[0]])
                return
            found = two_phase.decode_versions_reply(replies[0])
            for key, version in zip(some, found, strict=True):
                if (number, key) not in connection.watches:
                    connection.watches[number, key] = version
                    connection.queued_bytes += len(key)
            if not awaited:
                self.clients.deliver([run], [resp.OK])

        for served, some in parts.values():
            asked = two_phase.encode_versions(self.context.version, some)
            submit_or_fail(served, [asked], partial(seen, served.number, some))
        return None

    def begin(
        self,
        connection: Connection,
        route: CommandInfo,
        keys: Iterable[bytes],
        do: Callable[[Overlay], bytes],
        back: Callable[[], None],
        watches: Iterable[Read] = (),
    ) -> None:
        """Fetch `keys`, run `execute` on them, and commit the result.

        `requeue` puts the command back in the client's queue if a key is migrating.
        """
        connection.begin(LOG, NOBODY)
        run = CommandGroup(connection, self, route, LOG, LINEARIZABLE, [], self.context.now_ns)
        self._start(CrossShardRequest(run, list(dict.fromkeys(keys)), do, back, tuple(watches)))

    def _start_again(self, wanted: CrossShardRequest, turn: Collection[bytes]) -> None:
        """Restart a request after a conflict, now that the wait queue has reserved its keys."""
        wanted.turn = turn
        self._start(wanted)

    def _start(self, wanted: CrossShardRequest) -> None:
        self._drawn += 1
        draw = self.context.incarnation << 40 | self.context.node << 32 | self._drawn
        wanted.found, wanted.reply = FetchedKeys(self.context.wall_ms, draw), b""
        wanted.version = self.context.version
        self._bring(wanted, wanted.keys)

    def _bring(self, wanted: CrossShardRequest, keys: Iterable[bytes]) -> None:
        parts: dict[int, tuple[GroupHandle, list[bytes]]] = {}
        for key in keys:
            served = self.directory.route_key(key)
            parts.setdefault(served.number, (served, []))[1].append(key)
        if self._refused(wanted, [served for served, _ in parts.values()]):
            self._let_go(wanted)
            return
        wanted.awaited = len(parts)
        for served, some in parts.values():
            submit_or_fail(served, [self._request(wanted, some)], partial(self._brought, wanted, some))
        if not parts:
            self._try(wanted)

    def _request(self, wanted: CrossShardRequest, keys: list[bytes]) -> list[bytes]:
        """Return the command that fetches keys of one group. Before format 8 it fetches whole values."""
        most, found = self.context.bounds.transaction_bytes, wanted.found
        if self.context.format < WITH_ENTRY_FORMATS:
            return [migration.SEE, b"%d" % most, b"%d" % wanted.version, *keys]
        assert found is not None
        return excerpts.encode_fetch(
            most, wanted.version, {key: found.wanted_rows(key, most) for key in keys}
        )

    def _refused(
        self, wanted: CrossShardRequest, groups: list[GroupHandle], growing: Sequence[GroupHandle] = ()
    ) -> bool:
        """Return True if these groups reject the transaction now, after failing or requeueing the request."""
        refusal = self.across.refusal(groups, growing)
        if refusal is HELD:
            wanted.run.done = True
            wanted.back()
        elif refusal is not None:
            self.clients.deliver([wanted.run], [refusal])
        return refusal is not None

    def _brought(self, wanted: CrossShardRequest, keys: list[bytes], replies: list[bytes]) -> None:
        """Store the keys fetched from one group, and execute the request once all groups have replied."""
        wanted.awaited -= 1
        assert wanted.found is not None
        if replies[0][:1] == b"$":
            wanted.size += len(replies[0])
            self._held_bytes += len(replies[0])
            wanted.found.add(keys, replies[0].partition(b"\r\n")[2][:-2])
            if self._held_bytes > self.context.bounds.waiting_bytes:
                wanted.reply = OVERLOADED
        else:
            wanted.reply = wanted.reply or replies[0]
        if wanted.awaited:
            return
        if wanted.reply in ELSEWHERE:
            wanted.run.done = True
            wanted.back()
        elif wanted.reply:
            self.clients.deliver([wanted.run], [wanted.reply])
        elif self._needs_more(wanted):
            return
        self._let_go(wanted)

    def _let_go(self, wanted: CrossShardRequest) -> None:
        self._held_bytes -= wanted.size
        wanted.found, wanted.size = None, 0
        turn, wanted.turn = wanted.turn, ()
        if turn:
            self.across.end_turn(turn)

    def _needs_more(self, wanted: CrossShardRequest) -> bool:
        """Execute the request on the keys fetched so far. Return True if it started to fetch more."""
        self._try(wanted)
        return wanted.awaited > 0

    def _try(self, wanted: CrossShardRequest) -> None:
        found, run = wanted.found, wanted.run
        assert found is not None
        late_ns = self.context.now_ns - self.context.bounds.request_deadline_ns
        if run.connection.closed or run.arrived_ns < late_ns:
            self.clients.deliver([run], [CONTENDED])
            return
        # A key may have migrated to a group with its own version numbers.
        if self.context.version != wanted.version:
            self._held_bytes -= wanted.size
            wanted.size = wanted.rounds = 0
            self._start(wanted)
            return
        if any(found.version(key) != tuple(version) for key, *version in wanted.watches):
            self.clients.deliver([run], [resp.null_array(run.connection.protocol)])
            return
        trial, reply, outcome = run_on(found, wanted.do, run.connection.protocol)
        if lacking := found.keys_to_fetch():
            wanted.rounds += bool(found.missing)  # `FetchedKeys` bounds the rounds that fetch rows.
            if wanted.rounds > MOST_ROUNDS:
                self.clients.deliver([run], [TOO_MANY_ROUNDS])
            else:
                self._bring(wanted, lacking)
            return
        if trial.abort_reason:
            self.clients.deliver([run], [trial.abort_reason])
            return
        parts: dict[int, TxnParticipant] = {}
        groups: dict[int, GroupHandle] = {}
        growing: list[GroupHandle] = []
        for key, read, commands in outcome:
            served = self.directory.route_key(key)
            groups[served.number] = served
            part = parts.setdefault(served.number, TxnParticipant())
            part.watches.append(read)
            part.commands += commands
            if commands and commands[0][0] != b"DEL":
                growing.append(served)
        published = [words for words in trial.effects if words[0].upper() in PUBLISHING]

        def join(_: list[bytes]) -> bytes:
            for words in published:
                self.publish(words)
            return reply

        if not parts:
            self.clients.deliver([run], [join([])])
            return
        # A migration may have started since the fetch.
        if self._refused(wanted, list(groups.values()), growing):
            return
        anew = msgspec.structs.replace(wanted, tries=wanted.tries + 1, found=None, size=0, turn=())
        work = Txn(run, dict(sorted(parts.items())), [], join, wanted.back, self.context.version)
        work.again, work.tries = partial(self._start_again, anew), wanted.tries
        if any(part.commands for part in parts.values()):
            work.turn, wanted.turn = wanted.turn, ()
            self.across.begin(work)
            return
        seen = {
            number: (keys, two_phase.encode_versions_reply([found.version(key) for key in keys]))
            for number, part in parts.items()
            for keys in [[watch[0] for watch in part.watches]]
        }
        self.collects.confirm(work, seen, partial(self.across.begin, work))
