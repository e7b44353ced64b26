"""COMITY.BACKUP: the node's side of the protocol with the backup process."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import msgspec

from comity.formats import resp
from comity.node.clients.command_info import LOG
from comity.node.clients.connection import NO_EXECUTOR, NO_GROUP, ClientRequest, Connection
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
from comity.node.runtime.backup_messages import MAX_KEYS, SESSION_ID_SETTING, Greeting, Group, Progress
from comity.node.runtime.config import MILLISECOND_NS, SECOND_NS
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, Answered, Outcome
from comity.store.commands.migration import decode_give_reply
from comity.store.digest import sampled_digest_of
from comity.store.errors import CommandError, StoreError
from comity.store.keyed_store import CLIENT
from comity.store.snapshots import SnapshotChunkData, SnapshotSender

_Replica = TypeVar("_Replica", bound=LocalReplica)

MAX_REPLY_BYTES = 1 << 20
"""The soft size limit of a reply: its last entry or value may exceed it."""
READ_TIMEOUT_NS = 300 * MILLISECOND_NS
"""The time after which a `Read` request is answered with the values that have arrived so far."""
SNAPSHOT_IDLE_NS = 60 * SECOND_NS
"""A snapshot is closed when it has not been read for this long."""
PEER_TIMEOUT_NS = SECOND_NS
"""A peer that is silent for this long is reported as unreachable. Nodes that share a keyspace exchange
heartbeats every 100 ms.
"""
REPLY_LATER = object()
"""What a request handler returns if it delivers the reply itself, later."""


@dataclass(eq=False)
class BackupCommands(Commands):
    """The handler of COMITY.BACKUP requests.

    Data is served to one connection only: the last that sent `GetCatalogue` with the ID of the running
    backup, which is the setting `comity-backup-run`.
    """

    control: MetadataGroup
    jobs: StorageJobs
    peers: Peers

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {"comity.backup": self._backup}
        self.barrier = WriteBarrier(self.context, self.router)
        self.timer = self.context.timers.register(TimerId.BACKUP, self.on_timer)
        self._request_handlers: dict[type, Callable[[Connection, Any], object]] = {
            backup_messages.GetCatalogue: self._get_catalogue,
            backup_messages.PauseWrites: lambda connection, _: self.barrier.hold(connection),
            backup_messages.ResumeWrites: lambda connection, _: self.barrier.release(connection),
            backup_messages.Fetch: self._fetch_log_entries,
            backup_messages.ReadSnapshot: self._read_snapshot,
            backup_messages.Sample: self._sample_state,
            backup_messages.Changed: self._list_changed_keys,
            backup_messages.ScanKeys: self._scan_keys,
            backup_messages.Read: self._read_values,
        }
        self._backup_run_id = ""
        self._backup_connection: Connection | None = None
        self._progress, self._progress_ns = Progress(), 0
        self._last_changed_request: dict[int, int] = {}
        """The sequence number of the last `Changed` request, by group."""
        self._finish_read: Callable[[], None] | None = None
        """Sends the reply to the pending `Read` request. None if there is no such request."""
        self._snapshot: tuple[int, SnapshotSender] | None = None
        """The group ID and the reader of the open snapshot, if there is one."""
        self._snapshot_read_ns = 0
        self._is_reading_snapshot = False
        self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        run_id, tails = self.context.settings.text(SESSION_ID_SETTING), self.context.backup_buffer
        if run_id == self._backup_run_id:
            return
        # A new run inherits the old progress, or a backup process that keeps restarting would look healthy.
        if not self._backup_run_id:
            self._progress, self._progress_ns = Progress(), self.context.now_ns
        self._backup_run_id, self._backup_connection, tails.enabled = run_id, None, bool(run_id)
        self._last_changed_request.clear()
        for number, group in self.router.replicas.items():
            tails.drop(number)
            if group.keyed:
                group.machine.keys_since_backup = None

    def progress(self) -> Progress | None:
        """Return the backup's last reported progress, with the time since that report added to its age; None
        if backups are disabled.
        """
        if not self._backup_run_id:
            return None
        silent_ms = (self.context.now_ns - self._progress_ns) // MILLISECOND_NS
        trouble = "the backup process is not responding" if silent_ms > 10_000 else self._progress.trouble
        age_ms = min(self._progress.age_ms + silent_ms, NEVER)
        return msgspec.structs.replace(self._progress, age_ms=age_ms, trouble=trouble)

    def _backup(self, connection: Connection, args: list[bytes]) -> bytes | None:
        if len(args) == 1:
            return resp.bulk(msgspec.json.encode(self.progress()))
        try:
            request = backup_messages.decode_request(args[1])
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return resp.error("ERR syntax error: use COMITY.BACKUP without arguments, or run `comity backup`")
        if not self.control.ready:
            return resp.error("ERR COMITY.BACKUP is not allowed while the node is starting")
        if connection is not self._backup_connection and not isinstance(
            request, backup_messages.GetCatalogue
        ):
            return resp.error("ERR this connection does not own the running backup")
        # Yield to other clients.
        self.clients.read_bytes += READ_BYTES_PER_TURN
        answer = self._request_handlers[type(request)](connection, request)
        return None if answer is REPLY_LATER else resp.bulk(backup_messages.encode(answer))

    def _defer_reply(self, connection: Connection) -> Callable[[object], None]:
        """Mark the command as outstanding, and return a callback that encodes and delivers its reply."""
        connection.add_outstanding(LOG, NO_GROUP)
        info = self.admission.command_index.by_name[b"COMITY.BACKUP"]
        request = ClientRequest(
            connection, NO_EXECUTOR, info, LOG, "", [[info.command.name]], self.context.now_ns
        )
        return lambda answer: self.clients.deliver([request], [resp.bulk(backup_messages.encode(answer))])

    def _local_replica(self, number: int, kind: type[_Replica]) -> _Replica:
        group = self.router.replicas.get(number)
        if not isinstance(group, kind) or group.installing_snapshot:
            raise CommandError(b"ERR this node no longer has a replica of that shard")
        return group

    def on_timer(self) -> None:
        """Answer a pending `Read` request with the values that have been read so far, and close the snapshot
        if the backup has stopped reading it.
        """
        reading, self._finish_read = self._finish_read, None
        if reading is not None:
            reading()
        if self.context.now_ns >= self._snapshot_read_ns + SNAPSHOT_IDLE_NS:
            self._close_snapshot()
        self.timer.set(self._snapshot_read_ns + SNAPSHOT_IDLE_NS if self._snapshot else NEVER)

    def _get_catalogue(self, connection: Connection, request: backup_messages.GetCatalogue) -> Greeting:
        context, version = self.context, self.control.version
        if self._backup_run_id and request.run == self._backup_run_id:
            reported, before = request.progress, self.progress() or Progress()
            if not reported.newest_ms:
                reported = msgspec.structs.replace(reported, newest_ms=before.newest_ms, age_ms=before.age_ms)
            self._backup_connection, self._progress, self._progress_ns = connection, reported, context.now_ns
            for number in context.backup_buffer.tails:
                context.backup_buffer.trim(number, request.fetched.get(number, 0))
        addresses = {member.node: member.redis for member in self.router.default.known_members()}
        groups = (
            self.describe_groups() if version >= request.version and not self.router.unsupported else None
        )
        reachable = [
            peer
            for peer, at_ns in self.peers.last_contact_ns.items()
            if context.now_ns - at_ns < PEER_TIMEOUT_NS
        ]
        return Greeting(
            context.node,
            context.incarnation,
            self._backup_run_id,
            version,
            addresses,
            groups,
            tuple(reachable),
        )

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

    # -- logs

    def _fetch_log_entries(
        self, connection: Connection, request: backup_messages.Fetch
    ) -> backup_messages.Fetched:
        found: backup_messages.Fetched = {}
        bytes_left = MAX_REPLY_BYTES
        for number, (position, last) in request.wanted.items():
            group = self.router.replicas.get(number)
            if group is not None and group.has_log and not group.installing_snapshot:
                applied = group.machine.applied_term, group.machine.applied
                tail = self.context.backup_buffer.tails.get(number) or Tail(applied)
                entries = found[number] = tail.entries_after(position, last, bytes_left)
                bytes_left -= sum([len(entry.payload) + ENTRY_BYTES for entry in entries or ()])
        return found

    def _sample_state(
        self, connection: Connection, request: backup_messages.Sample
    ) -> tuple[backup_messages.Position, bytes]:
        machine = self._local_replica(request.group, LogReplica).machine
        return (machine.applied_term, machine.applied), sampled_digest_of(machine.context, machine.applied)

    def _read_snapshot(self, connection: Connection, request: backup_messages.ReadSnapshot) -> object:
        context, machine = self.context, self._local_replica(request.group, LogReplica).machine
        if self._is_reading_snapshot:
            raise CommandError(b"ERR another snapshot chunk is being read; wait for its reply")
        if machine.flushed < request.index <= machine.applied:
            self.jobs.flush_soon()
            self.jobs.tick()
        if self._snapshot is None or self._snapshot[0] != request.group or not request.cursor:
            self._close_snapshot()
            self._snapshot = request.group, SnapshotSender(self.jobs.engine, request.group, 1)
        self._snapshot_read_ns, self._is_reading_snapshot = context.now_ns, True
        self.timer.advance(context.now_ns + SNAPSHOT_IDLE_NS)
        sender, answer = self._snapshot[1], self._defer_reply(connection)
        found: SnapshotChunkData | None = None

        def read_chunk() -> None:
            nonlocal found
            try:
                found = sender.chunk(request.cursor, request.index, context.bounds.snapshot_chunk_bytes, 0)
            except StoreError:
                sender.close()  # The storage engine was repaired in the meantime.

        def then() -> None:
            self._is_reading_snapshot = False
            answer(found)

        self.jobs.add("snapshot-read", read_chunk, then)
        return REPLY_LATER

    def _close_snapshot(self) -> None:
        if self._snapshot is not None:
            self.jobs.add("snapshot-read", self._snapshot[1].close, lambda: None)
            self._snapshot = None

    # -- leaderless groups

    def _list_changed_keys(
        self, connection: Connection, request: backup_messages.Changed
    ) -> list[bytes] | None:
        """Return the keys that changed since the previous `Changed` request. Return None if they are unknown,
        as when a request was skipped or repeated.
        """
        keys: list[bytes] | None = self._local_replica(
            request.group, KeyedReplica
        ).machine.take_keys_since_backup()
        before, self._last_changed_request[request.group] = (
            self._last_changed_request.get(request.group),
            request.number,
        )
        return keys if before == request.number - 1 else None

    def _scan_keys(
        self, connection: Connection, request: backup_messages.ScanKeys
    ) -> backup_messages.KeyPage:
        cells = self._local_replica(request.group, KeyedReplica).machine.peek_walk(
            int.from_bytes(request.position, "big")
        )
        found: list[tuple[bytes, bytes]] = []
        last, size = -1, 0
        for scanned, (position, name, cell) in enumerate(cells):
            if (scanned >= MAX_KEYS or size >= MAX_REPLY_BYTES) and position != last:
                return found, position.to_bytes(8, "big")
            last, size = position, size + len(name) + len(cell)
            if name[:1] == CLIENT:
                found.append((position.to_bytes(8, "big"), name[1:]))
        return found, None

    def _read_values(self, connection: Connection, request: backup_messages.Read) -> object:
        group = self._local_replica(request.group, KeyedReplica)
        keys: dict[bytes, None] = {}
        size = 0
        for key in request.keys:
            if size < MAX_REPLY_BYTES:
                keys[key] = None
                size += len(key) + group.key_size(key)
        if not keys or self._finish_read is not None or group.internal_operations > 4 * MAX_KEYS:
            return {}
        found: backup_messages.Values = {}
        reading = self._finish_read = partial(self._defer_reply(connection), found)
        self.timer.set(self.context.now_ns + READ_TIMEOUT_NS)
        bytes_left = MAX_REPLY_BYTES

        def on_value(key: bytes, outcome: Outcome) -> None:
            nonlocal bytes_left
            del keys[key]
            if isinstance(outcome, Answered) and outcome.reply[:1] == b"$" and bytes_left > 0:
                found[key] = decode_give_reply(outcome.reply)
                bytes_left -= len(outcome.reply)
            if not keys and self._finish_read is reading:
                self.on_timer()

        for key in list(keys):
            group.export_key(key, partial(on_value, key))
        return REPLY_LATER
