"""COMITY.BACKUP: the node's side of the protocol with the backup process and with exports."""

import re
from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import msgspec

from comity.formats import resp
from comity.formats.keyspace_names import label_of
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.databases import database_of
from comity.keyspaces.upgrades import with_standby
from comity.node.clients.connection import Connection
from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.node.commands.backup.session import REPLY_LATER, BackupSession, DeferReply
from comity.node.control.auto_finalize import Readers
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, NodeCommand
from comity.node.groups.backup_barrier import WriteBarrier
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.peers import Peers
from comity.node.runtime.messages import backup as backup_messages
from comity.node.runtime.messages.backup import (
    CHECK_TARGET,
    EXPORT_RUN,
    IS_MISSING,
    NEVER_STARTED,
    SESSION_ID_SETTING,
    STANDBY_FORMAT,
    Greeting,
    Group,
    Progress,
)
from comity.node.runtime.messages.scrub import Divergence
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.compat.arguments import integer
from comity.store.errors import CommandError
from comity.units import MILLISECOND_NS, SECOND_NS
from comity.version import __version__

PEER_TIMEOUT_NS = SECOND_NS
"""A peer that is silent for this long is reported as unreachable. Nodes that share a keyspace exchange
heartbeats every 100 ms.
"""
BACKUP_SILENCE_NS = 3 * SECOND_NS
"""No command waits for a backup process that has been silent for this long."""
UNRESPONSIVE_MS = 10_000
"""After this long without a report, the status says that the backup process is not responding."""
MAX_EXPORTS = 8
"""The number of exports that may read from a node at the same time."""
EXPORT_IDLE_NS = 60 * SECOND_NS
"""The session of an export is closed after this long without a request."""
MAX_IDENTITY_BYTES = 64
_STATE_READS = backup_messages.ReadSnapshot, backup_messages.ContinueSnapshot, backup_messages.Sample


def _release_of(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]+", version)[:3]]


def _is_older(version: str) -> bool:
    return _release_of(version) < _release_of(__version__)


class _Waiter(NamedTuple):
    """A call of `BackupCommands.after_recovery_point` that has not been answered."""

    number: int
    groups: frozenset[int]
    until_ns: int
    then: Callable[[int], None]


@dataclass(eq=False)
class BackupCommands(Commands):
    """The handler of COMITY.BACKUP requests.

    The backup's session belongs to the last connection that sent `GetCatalogue` with the ID of the running
    backup, which is the setting `comity-backup-run`. A reader that sends `EXPORT_RUN` instead gets a session
    of its own, so exports disturb neither the backup nor each other.
    """

    control: MetadataGroup
    """The metadata group, which stores the catalogue."""
    jobs: StorageJobs
    peers: Peers
    is_expected: Callable[[], bool] = bool
    """Returns whether the deployment should have a backup."""
    divergences: Callable[[], tuple[Divergence, ...]] = tuple
    has_wrong_data: Callable[[int], bool] = lambda _: False
    """Returns whether the local replica of a group awaits a repair of its data."""

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.BACKUP [request]", -1, ADMIN_FLAGS, self._backup, "comity", "7.0.0",
                "Return the backup status as JSON; `comity backup` uses the form with an argument"),
        )  # fmt: skip
        self.barrier = WriteBarrier(self.context, self.router)
        self.timer = self.context.timers.register(TimerId.BACKUP, self.on_timer)
        self._backup_run_id = ""
        self._backup_reader: Hashable = None
        """The reader that owns the running backup's session, or None."""
        self._backup_session: BackupSession | None = None
        self._export_sessions: dict[Hashable, BackupSession] = {}
        self._old_exports: set[Hashable] = set()
        """The readers of those sessions that run an earlier release."""
        self._progress, self._progress_ns = Progress(), 0
        self._waiters: list[_Waiter] = []
        self._waiter_count = 0
        self._wants_check = False
        self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        run_id = self.context.settings.text(SESSION_ID_SETTING)
        if run_id == self._backup_run_id:
            return
        # A new run inherits the old progress, or a backup process that keeps restarting would look healthy.
        if not self._backup_run_id:
            self._progress, self._progress_ns = Progress(), self.context.now_ns
        ended, self._backup_session = self._backup_session, None
        self._close_session(ended)
        self._backup_run_id, self._backup_reader = run_id, None
        self._backup_session = self._open_session() if run_id else None

    def _sessions(self) -> list[BackupSession]:
        return [*filter(None, [self._backup_session]), *self._export_sessions.values()]

    def _open_session(self) -> BackupSession:
        return BackupSession(
            self.context, self.router, self.jobs, self.barrier, self.timer, self._share_changes
        )

    def _close_session(self, session: BackupSession | None) -> None:
        if session is None:
            return
        session.close()
        if not self._sessions():
            for group in self.router.replicas.values():
                if group.keyed:
                    group.machine.keys_since_backup = None

    def _share_changes(self, group: int, keys: list[bytes] | None) -> None:
        """Pass a group's changed keys to every open session."""
        for session in self._sessions():
            session.add_changes(group, keys)

    @property
    def has_exports(self) -> bool:
        """Whether an export is reading from this node."""
        return bool(self._export_sessions)

    def end_export(self, reader: Hashable) -> None:
        """Close the session of an export, if it has one."""
        self._old_exports.discard(reader)
        self._close_session(self._export_sessions.pop(reader, None))

    def readers(self) -> Readers:
        """Return what the backup and the exports mean for the finalization of an upgrade."""
        last, obstacle = self._progress if self._backup_run_id else None, ""
        if last is not None and (last.is_outdated or not last.version):
            obstacle = "the backup process to run the new release"
        return Readers(obstacle, last is not None and last.for_standby, bool(self._old_exports))

    def _record_standby(self, identity: bytes, format_version: int) -> bytes:
        """Store a standby's format during an upgrade. Its follower repeats this, so nothing is awaited."""
        if len(identity) > MAX_IDENTITY_BYTES or not identity.isascii():
            return resp.error("ERR that is not the identity of a cluster")
        newest = self.peers.config.formats.newest

        def edit(now: Catalogue) -> Catalogue:
            return with_standby(now, identity.decode(), format_version) if now.format < newest else now

        if self.control.ready and edit(self.control.catalogue) is not self.control.catalogue:
            self.control.change(edit, "the standby's format", lambda now: edit(now) is now, lambda _: None)
        return resp.OK

    def _on_disconnect(self, connection: Connection) -> None:
        self.end_export(connection.number)

    def progress(self) -> Progress | None:
        """Return the backup's last reported progress, with the time since that report added to its age; None
        if backups are disabled.
        """
        if not self._backup_run_id:
            return None
        silent_ms = (self.context.now_ns - self._progress_ns) // MILLISECOND_NS
        last, checked_ms = self._progress, self._progress.checked_age_ms
        if silent_ms > UNRESPONSIVE_MS:  # The other nodes may know that its problems have ended.
            trouble = "the backup process is not responding"
            last = msgspec.structs.replace(
                last,
                trouble=trouble,
                open_choices="",
                damage="",
                is_outdated=False,
                cleanup_error="",
                login_error="",
            )
        return msgspec.structs.replace(
            last,
            age_ms=min(last.age_ms + silent_ms, NEVER),
            checked_age_ms=None if checked_ms is None else min(checked_ms + silent_ms, NEVER),
        )

    def health(self) -> Progress | None:
        """Like `progress`, but also describe a backup that should have started."""
        if not self._is_missing():
            return self.progress()
        uptime_ms = (self.context.now_ns - self.context.started_ns) // MILLISECOND_NS
        return Progress(age_ms=uptime_ms, trouble=NEVER_STARTED)

    def _is_missing(self) -> bool:
        # Stopping a backup leaves the setting empty. A new, restored or recovered cluster lacks it.
        is_undecided = self.control.ready and SESSION_ID_SETTING not in self.context.settings.overrides
        return is_undecided and self.is_expected()

    def after_recovery_point(
        self, groups: Collection[int], until_ns: int, then: Callable[[int], None]
    ) -> None:
        """Pass `then` the time of the first recovery point that has every write to `groups` so far. Pass it 0
        at once if no backup is responding. After `until_ns`, it may never be called.
        """
        if self._backup_reader is None or self.context.now_ns > self._progress_ns + BACKUP_SILENCE_NS:
            then(0)
        else:
            self._waiter_count += 1
            self._waiters.append(_Waiter(self._waiter_count, frozenset(groups), until_ns, then))

    def _on_point_stored(self, point: backup_messages.PointStored) -> None:
        waiters, self._waiters = self._waiters, []
        for each in waiters:
            if each.number <= point.waiter and each.groups.isdisjoint(point.inexact):
                each.then(point.at_ms)
            else:
                self._waiters.append(each)

    def _backup(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle COMITY.BACKUP: answer an encoded request, or return the backup's progress if there
        is none.
        """
        if len(args) == 1:
            return resp.bulk(msgspec.json.encode(self.progress()))
        if args[1] == IS_MISSING.encode():
            return resp.integer(int(self._is_missing()))
        if args[1] == CHECK_TARGET.encode():
            self._wants_check = True
            return resp.OK
        if args[1] == STANDBY_FORMAT.encode() and len(args) == 4:
            return self._record_standby(args[2], integer(args[3]))
        connection.call_on_close(self._on_disconnect)
        answer = self.respond(connection.number, args[1], partial(self._defer_reply, connection))
        return None if answer is REPLY_LATER else resp.bulk(backup_messages.encode(answer))

    def respond(self, reader: Hashable, encoded: bytes, defer: DeferReply) -> object:
        """Return the response to an encoded request, or `REPLY_LATER`. Raises `CommandError`.

        `reader` identifies the sender: a connection, or an export that a node runs.
        """
        try:
            request = backup_messages.decode_request(encoded)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            raise CommandError(
                b"ERR syntax error: use COMITY.BACKUP without arguments, or run `comity backup`"
            ) from None
        if not self.control.ready:
            raise CommandError(b"ERR COMITY.BACKUP is not allowed while the node is starting")
        # Yield to other clients.
        self.clients.read_bytes += READ_BYTES_PER_TURN
        if isinstance(request, backup_messages.GetCatalogue):
            return self._get_catalogue(reader, request)
        session = self._backup_session if reader == self._backup_reader else self._export_sessions.get(reader)
        if session is None:
            raise CommandError(b"ERR this connection does not own the running backup")
        session.last_request_ns = self.context.now_ns
        if isinstance(request, backup_messages.PointStored):
            if session is self._backup_session:
                self._on_point_stored(request)
            return True
        if isinstance(request, _STATE_READS) and self.has_wrong_data(request.group):
            raise CommandError(b"ERR this node's replica of that shard must be repaired first")
        return session.handle(request, defer)

    def _defer_reply(self, connection: Connection) -> Callable[[object], None]:
        """Mark the command as outstanding, and return a callback that encodes and delivers its reply."""
        request = self.clients.reply_later(connection, [b"COMITY.BACKUP"])
        return lambda answer: self.clients.deliver([request], [resp.bulk(backup_messages.encode(answer))])

    def on_timer(self) -> None:
        """Run the timeouts of all sessions, and close those of exports that have fallen silent."""
        self.timer.set(NEVER)
        for reader, session in list(self._export_sessions.items()):
            if self.context.now_ns >= session.last_request_ns + EXPORT_IDLE_NS:
                self.end_export(reader)
            else:
                self.timer.advance(session.last_request_ns + EXPORT_IDLE_NS)
        for session in self._sessions():
            session.on_timer()

    def _attach(self, reader: Hashable, request: backup_messages.GetCatalogue) -> BackupSession | None:
        """Return the session that a `GetCatalogue` request opens or continues, if there is one."""
        now_ns = self.context.now_ns
        if request.run == EXPORT_RUN:
            if reader not in self._export_sessions:
                if len(self._export_sessions) >= MAX_EXPORTS:
                    raise CommandError(b"ERR %d exports are already reading from this node" % MAX_EXPORTS)
                self._export_sessions[reader] = self._open_session()
                if _is_older(request.progress.version):
                    self._old_exports.add(reader)
                self.timer.advance(now_ns + EXPORT_IDLE_NS)
            return self._export_sessions[reader]
        if not self._backup_run_id or request.run != self._backup_run_id:
            return None
        reported, before = request.progress, self.progress() or Progress()
        if not reported.newest_ms:
            newest_ms = 0 if reported.damage else before.newest_ms
            reported = msgspec.structs.replace(reported, newest_ms=newest_ms, age_ms=before.age_ms)
        reported = msgspec.structs.replace(reported, is_outdated=_is_older(reported.version))
        self._backup_reader, self._progress, self._progress_ns = reader, reported, now_ns
        if reported.waiting_bytes and self._backup_session is not None:
            self._backup_session.uploading_ns = now_ns
        return self._backup_session

    def _get_catalogue(self, reader: Hashable, request: backup_messages.GetCatalogue) -> Greeting:
        """Handle `GetCatalogue`: open or continue the reader's session, and describe the cluster to it."""
        context, version = self.context, self.control.version
        if (session := self._attach(reader, request)) is not None:
            session.last_request_ns = context.now_ns
            for number in session.buffer.tails:
                session.buffer.trim(number, request.fetched.get(number, 0))
        addresses = {node: each["redis"] for node, each in self.peers.addresses().items()}
        groups = (
            self.describe_groups() if version >= request.version and not self.router.unsupported else None
        )
        reachable = [
            peer
            for peer, at_ns in self.peers.last_contact_ns.items()
            if context.now_ns - at_ns < PEER_TIMEOUT_NS
        ]
        self._waiters = [each for each in self._waiters if each.until_ns > context.now_ns]
        if wants_check := self._wants_check and session is not None and session is self._backup_session:
            self._wants_check = False
        return Greeting(
            node=context.node,
            incarnation=context.incarnation,
            run=self._backup_run_id if session is None else request.run,
            version=version,
            addresses=addresses,
            groups=groups,
            heard=tuple(reachable),
            format=context.format,
            waiter=self._waiter_count if self._waiters and session is self._backup_session else 0,
            directories=tuple(self.control.catalogue.directories.values())
            if request.run == EXPORT_RUN
            else None,
            leads=tuple(log.number for log in self.router.log_replicas() if log.is_leader),
            wants_check=wants_check,
            wall_ms=0 if context.clock_unchecked else context.wall_ms,
            divergences=self.divergences(),
            is_encrypted=self.jobs.wal.cipher is not None,
            external=() if groups is None else self._external_keyspaces(),
        )

    def _external_keyspaces(self) -> tuple[str, ...]:
        catalogue = self.control.catalogue
        names = {each.keyspace for each in catalogue.keyspaces.values() if each.space}
        return tuple(label_of(name, database_of(catalogue, name)) for name in sorted(names))

    def describe_groups(self) -> dict[int, Group]:
        """Describe the replication groups to back up, local or remote, by ID. Groups in external backends are
        left out.
        """
        found = {
            number: Group(group.name, group.protocol.name, group.level, fixed=True)
            for number, group in self.router.replicas.items()
        }
        for each in self.control.catalogue.keyspaces.values():
            if each.space:
                found.pop(each.number, None)
                continue
            group = self.router.serving_handle(each.number)
            nodes = each.view.nodes if group.uses_views else ()
            replica_count = 0 if group.has_log else group.guarantees.replication_factor
            if replica_count and (old := each.view.outgoing):  # The new replicas may still be empty.
                nodes, replica_count = (
                    tuple(dict.fromkeys(old + nodes)),
                    min(replica_count, len(old), len(nodes)),
                )
            elif (
                group.has_log and group.guarantees.may_lose_writes
            ):  # Only the first replica has every acknowledged write.
                nodes = nodes[:1]
            quorum = group.guarantees.write_quorum if replica_count else 0
            found[each.number] = Group(
                each.name,
                each.replication,
                each.level,
                each.ordered,
                nodes,
                replica_count,
                write_quorum=quorum,
            )
        return found
