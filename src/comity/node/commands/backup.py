"""COMITY.BACKUP: the node's side of the protocol with the backup process."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import msgspec

from comity.formats import resp
from comity.node.clients.command_info import LOG
from comity.node.clients.connection import NO_EXECUTOR, NOBODY, CommandGroup, Connection
from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.local import Commands, Handler
from comity.node.groups.backup_barrier import WriteBarrier
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.local import LocalReplica
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.peers import Peers
from comity.node.runtime import backup_messages
from comity.node.runtime.backup_buffer import ENTRY_BYTES, Tail
from comity.node.runtime.backup_messages import MOST_KEYS, RUN, Greeting, Group, Progress
from comity.node.runtime.config import MILLISECOND_NS, SECOND_NS
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, Answered, Outcome
from comity.store.commands.migration import decode_give_reply
from comity.store.digest import sample_of
from comity.store.errors import CommandError, StoreError
from comity.store.keyed_store import CLIENT
from comity.store.snapshots import SnapshotChunkData, SnapshotSender

_Replica = TypeVar("_Replica", bound=LocalReplica)

ANSWER_BYTES = 1 << 20
"""The soft size limit of a reply: its last entry or value may exceed it."""
READ_NS = 300 * MILLISECOND_NS
LENT_NS = 60 * SECOND_NS
"""A snapshot is closed when it has not been read for this long."""
HEARD_NS = SECOND_NS
"""Nodes that share a keyspace signal every 100 ms. A peer that is silent for this long counts as cut off."""
LATER = object()


@dataclass(eq=False)
class BackupCommands(Commands):
    """The handler of COMITY.BACKUP requests.

    Data is served to one connection only: the last that sent `GetCatalogue` with the configured backup run
    ID.
    """

    control: MetadataGroup
    jobs: StorageJobs
    peers: Peers

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {"comity.backup": self._backup}
        self.barrier = WriteBarrier(self.context, self.directory)
        self.timer = self.context.timers.register(TimerId.BACKUP, self.wake)
        self._answers: dict[type, Callable[[Connection, Any], object]] = {
            backup_messages.GetCatalogue: self._greet,
            backup_messages.PauseWrites: lambda connection, _: self.barrier.hold(connection),
            backup_messages.ResumeWrites: lambda connection, _: self.barrier.release(connection),
            backup_messages.Fetch: self._fetch,
            backup_messages.ReadSnapshot: self._lend,
            backup_messages.Sample: self._sample,
            backup_messages.Changed: self._changed,
            backup_messages.ScanKeys: self._walk,
            backup_messages.Read: self._read,
        }
        self._run = ""
        self._partner: Connection | None = None
        self._told, self._told_ns = Progress(), 0
        self._asked: dict[int, int] = {}
        """The sequence number of the last `Changed` request, by group."""
        self._reading: Callable[[], None] | None = None
        self._lent: tuple[int, SnapshotSender] | None = None
        self._lent_ns = 0
        self._lending = False
        self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        run, tails = self.context.settings.text(RUN), self.context.tails
        if run == self._run:
            return
        # A new run inherits the old progress, or a backup process that keeps restarting would look healthy.
        if not self._run:
            self._told, self._told_ns = Progress(), self.context.now_ns
        self._run, self._partner, tails.wanted = run, None, bool(run)
        self._asked.clear()
        for number, served in self.directory.replicas.items():
            tails.drop(number)
            if served.keyed:
                served.machine.unsaved = None

    def progress(self) -> Progress | None:
        """Return the backup's last reported progress, aged to the present, or None if backups are
        disabled.
        """
        if not self._run:
            return None
        silent_ms = (self.context.now_ns - self._told_ns) // MILLISECOND_NS
        trouble = "the backup process is not responding" if silent_ms > 10_000 else self._told.trouble
        age_ms = min(self._told.age_ms + silent_ms, NEVER)
        return msgspec.structs.replace(self._told, age_ms=age_ms, trouble=trouble)

    def _backup(self, connection: Connection, args: list[bytes]) -> bytes | None:
        if len(args) == 1:
            return resp.bulk(msgspec.json.encode(self.progress()))
        try:
            request = backup_messages.decode_request(args[1])
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return resp.error("ERR syntax error: use COMITY.BACKUP without arguments, or run `comity backup`")
        if connection.command == "exec" or not self.control.ready:
            return resp.error(
                "ERR COMITY.BACKUP is not allowed in a transaction or while the node is starting"
            )
        if connection is not self._partner and not isinstance(request, backup_messages.GetCatalogue):
            return resp.error("ERR this connection does not own the running backup")
        # Yield to other clients.
        self.clients.read_bytes += READ_BYTES_PER_TURN
        answer = self._answers[type(request)](connection, request)
        return None if answer is LATER else resp.bulk(backup_messages.encode(answer))

    def _later(self, connection: Connection) -> Callable[[object], None]:
        connection.begin(LOG, NOBODY)
        route = self.admission.routes.by_name[b"COMITY.BACKUP"]
        run = CommandGroup(
            connection, NO_EXECUTOR, route, LOG, "", [[route.command.name]], self.context.now_ns
        )
        return lambda answer: self.clients.deliver([run], [resp.bulk(backup_messages.encode(answer))])

    def _held(self, number: int, kind: type[_Replica]) -> _Replica:
        served = self.directory.replicas.get(number)
        if not isinstance(served, kind) or served.installing:
            raise CommandError(b"ERR this node no longer has a replica of that shard")
        return served

    def wake(self) -> None:
        """Reply to a pending read of a leaderless group with the values so far, and close an idle
        snapshot.
        """
        reading, self._reading = self._reading, None
        if reading is not None:
            reading()
        if self.context.now_ns >= self._lent_ns + LENT_NS:
            self._close_snapshot()
        self.timer.set(self._lent_ns + LENT_NS if self._lent else NEVER)

    def _greet(self, connection: Connection, request: backup_messages.GetCatalogue) -> Greeting:
        context, version = self.context, self.control.version
        if self._run and request.run == self._run:
            told, before = request.progress, self.progress() or Progress()
            if not told.newest_ms:
                told = msgspec.structs.replace(told, newest_ms=before.newest_ms, age_ms=before.age_ms)
            self._partner, self._told, self._told_ns = connection, told, context.now_ns
            for number in context.tails.of:
                context.tails.trim(number, request.fetched.get(number, 0))
        addresses = {member.node: member.redis for member in self.directory.default.known_members()}
        groups = self.groups() if version >= request.version and not self.directory.unsupported else None
        heard = [peer for peer, at_ns in self.peers.heard_ns.items() if context.now_ns - at_ns < HEARD_NS]
        return Greeting(
            context.node, context.incarnation, self._run, version, addresses, groups, tuple(heard)
        )

    def groups(self) -> dict[int, Group]:
        """Return all known groups, local or remote, except external backends, which have their own
        backups.
        """
        found = {
            number: Group(served.name, served.protocol.name, served.level, fixed=True)
            for number, served in self.directory.replicas.items()
        }
        for each in self.control.catalogue.keyspaces.values():
            if each.space:
                found.pop(each.number, None)
                continue
            served = self.directory.serving(each.number)
            nodes = each.view.nodes if served.uses_views else ()
            holders = 0 if served.has_log else served.guarantees.replication_factor
            if holders and (old := each.view.outgoing):  # The new replicas may still be empty.
                nodes, holders = tuple(dict.fromkeys(old + nodes)), min(holders, len(old), len(nodes))
            elif (
                served.has_log and served.guarantees.may_lose_writes
            ):  # Only the first replica has every acknowledged write.
                nodes = nodes[:1]
            quorum = served.guarantees.write_quorum if holders else 0
            found[each.number] = Group(
                each.name, each.replication, each.level, each.ordered, nodes, holders, write_quorum=quorum
            )
        return found

    # -- logs

    def _fetch(self, connection: Connection, request: backup_messages.Fetch) -> backup_messages.Fetched:
        found: backup_messages.Fetched = {}
        room = ANSWER_BYTES
        for number, (position, last) in request.wanted.items():
            served = self.directory.replicas.get(number)
            if served is not None and served.has_log and not served.installing:
                applied = served.machine.applied_term, served.machine.applied
                tail = self.context.tails.of.get(number) or Tail(applied)
                entries = found[number] = tail.after(position, last, room)
                room -= sum([len(entry.payload) + ENTRY_BYTES for entry in entries or ()])
        return found

    def _sample(
        self, connection: Connection, request: backup_messages.Sample
    ) -> tuple[backup_messages.Position, bytes]:
        machine = self._held(request.group, LogReplica).machine
        return (machine.applied_term, machine.applied), sample_of(machine.context, machine.applied)

    def _lend(self, connection: Connection, request: backup_messages.ReadSnapshot) -> object:
        context, machine = self.context, self._held(request.group, LogReplica).machine
        if self._lending:
            raise CommandError(b"ERR another snapshot chunk is being read; wait for its reply")
        if machine.flushed < request.index <= machine.applied:
            self.jobs.flush_soon()
            self.jobs.consider()
        if self._lent is None or self._lent[0] != request.group or not request.cursor:
            self._close_snapshot()
            self._lent = request.group, SnapshotSender(self.jobs.engine, request.group, 1)
        self._lent_ns, self._lending = context.now_ns, True
        self.timer.advance(context.now_ns + LENT_NS)
        sender, answer = self._lent[1], self._later(connection)
        found: SnapshotChunkData | None = None

        def run() -> None:
            nonlocal found
            try:
                found = sender.chunk(request.cursor, request.index, context.bounds.snapshot_chunk_bytes, 0)
            except StoreError:
                sender.close()  # The storage engine was repaired in the meantime.

        def then() -> None:
            self._lending = False
            answer(found)

        self.jobs.add("snapshot-read", run, then)
        return LATER

    def _close_snapshot(self) -> None:
        if self._lent is not None:
            self.jobs.add("snapshot-read", self._lent[1].close, lambda: None)
            self._lent = None

    # -- leaderless groups

    def _changed(self, connection: Connection, request: backup_messages.Changed) -> list[bytes] | None:
        keys: list[bytes] | None = self._held(request.group, KeyedReplica).machine.take_unsaved()
        before, self._asked[request.group] = self._asked.get(request.group), request.number
        return keys if before == request.number - 1 else None

    def _walk(self, connection: Connection, request: backup_messages.ScanKeys) -> backup_messages.Walked:
        cells = self._held(request.group, KeyedReplica).machine.peek_walk(
            int.from_bytes(request.position, "big")
        )
        found: list[tuple[bytes, bytes]] = []
        last, size = -1, 0
        for looked, (place, name, cell) in enumerate(cells):
            if (looked >= MOST_KEYS or size >= ANSWER_BYTES) and place != last:
                return found, place.to_bytes(8, "big")
            last, size = place, size + len(name) + len(cell)
            if name[:1] == CLIENT:
                found.append((place.to_bytes(8, "big"), name[1:]))
        return found, None

    def _read(self, connection: Connection, request: backup_messages.Read) -> object:
        served = self._held(request.group, KeyedReplica)
        keys: dict[bytes, None] = {}
        size = 0
        for key in request.keys:
            if size < ANSWER_BYTES:
                keys[key] = None
                size += len(key) + served.key_size(key)
        if not keys or self._reading is not None or served.internal_operations > 4 * MOST_KEYS:
            return {}
        found: backup_messages.Values = {}
        reading = self._reading = partial(self._later(connection), found)
        self.timer.set(self.context.now_ns + READ_NS)
        room = ANSWER_BYTES

        def told(key: bytes, outcome: Outcome) -> None:
            nonlocal room
            del keys[key]
            if isinstance(outcome, Answered) and outcome.reply[:1] == b"$" and room > 0:
                found[key] = decode_give_reply(outcome.reply)
                room -= len(outcome.reply)
            if not keys and self._reading is reading:
                self.wake()

        for key in list(keys):
            served.export_key(key, partial(told, key))
        return LATER
