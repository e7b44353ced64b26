"""Serves this node's logs, snapshots and keys to one reader: the backup process, or an export."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from comity.node.groups.backup_barrier import WriteBarrier
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.local import LocalReplica
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.router import KeyRouter
from comity.node.runtime import backup_messages
from comity.node.runtime.backup_buffer import ENTRY_BYTES, Tail
from comity.node.runtime.backup_messages import MAX_KEYS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import Timer
from comity.replica import NEVER, Answered, Outcome
from comity.store.commands.migration import decode_give_reply
from comity.store.errors import CommandError, StoreError
from comity.store.leaderless.keyed_store import CLIENT, MAX_BACKUP_TRACKING_BYTES
from comity.store.limits import KEY_OVERHEAD_BYTES
from comity.store.machine.digest import sampled_digest_of
from comity.store.persistence.snapshots import SnapshotChunkData, SnapshotSender
from comity.units import MILLISECOND_NS, SECOND_NS

_Replica = TypeVar("_Replica", bound=LocalReplica)

MAX_REPLY_BYTES = 1 << 20
"""The soft size limit of a reply: its last entry or value may exceed it."""
READ_TIMEOUT_NS = 300 * MILLISECOND_NS
"""The time after which a `Read` request is answered with the values that have arrived so far."""
SNAPSHOT_IDLE_NS = 60 * SECOND_NS
"""A snapshot is closed when it has not been read for this long."""
REPLY_LATER = object()
"""What a request handler returns if it delivers the reply itself, later."""

DeferReply = Callable[[], Callable[[object], None]]
"""Announces that a request is answered later, and returns the function that answers it."""


@dataclass(slots=True)
class _ChangedKeys:
    keys: dict[bytes, None] = field(default_factory=dict)
    size: int = 0


@dataclass(eq=False)
class BackupSession:
    """What this node keeps for one reader. All sessions share the barrier and the timer.

    A leaderless replica has a single list of changed keys. The session that takes the list passes it to
    `share_changes`, which calls `add_changes` on every session.
    """

    context: NodeContext
    router: KeyRouter
    jobs: StorageJobs
    barrier: WriteBarrier
    timer: Timer
    share_changes: Callable[[int, list[bytes] | None], None]

    def __post_init__(self) -> None:
        self.buffer = self.context.backup_buffers.open()
        self.last_request_ns = self.context.now_ns
        self._changes: dict[int, _ChangedKeys] = {}
        """The keys written since the last `Changed` request, for each group in which all are known."""
        self._last_changed_request: dict[int, int] = {}
        """The sequence number of the last `Changed` request, by group."""
        self._finish_read: Callable[[], None] | None = None
        """Sends the reply to the pending `Read` request. None if there is no such request."""
        self._read_deadline_ns = NEVER
        self._snapshot: tuple[int, SnapshotSender] | None = None
        """The group ID and the reader of the open snapshot, if there is one."""
        self._snapshot_read_ns = 0
        self._is_reading_snapshot = False

    def handle(self, request: backup_messages.Request, defer: DeferReply) -> object:
        """Return the response to a request for data, or `REPLY_LATER`. Raises `CommandError`."""
        handlers: dict[type, Callable[..., object]] = {
            backup_messages.PauseWrites: lambda _: self.barrier.hold(self),
            backup_messages.ResumeWrites: lambda _: self.barrier.release(self),
            backup_messages.Fetch: self._fetch_log_entries,
            backup_messages.ReadSnapshot: partial(self._read_snapshot, defer=defer),
            backup_messages.Sample: self._sample_state,
            backup_messages.Changed: self._list_changed_keys,
            backup_messages.ScanKeys: self._scan_keys,
            backup_messages.Read: partial(self._read_values, defer=defer),
        }
        return handlers[type(request)](request)

    def close(self) -> None:
        """Release everything that is kept for the reader."""
        self._end_read()
        self._close_snapshot()
        self.context.backup_buffers.close(self.buffer)

    def on_timer(self) -> None:
        """Answer an overdue `Read` request, and close the snapshot if the reader has stopped reading it."""
        if self.context.now_ns >= self._read_deadline_ns:
            self._end_read()
        if self.context.now_ns >= self._snapshot_read_ns + SNAPSHOT_IDLE_NS:
            self._close_snapshot()
        self.timer.advance(self._snapshot_read_ns + SNAPSHOT_IDLE_NS if self._snapshot else NEVER)
        self.timer.advance(self._read_deadline_ns)

    def _end_read(self) -> None:
        """Answer a pending `Read` request with the values that have been read so far."""
        reading, self._finish_read, self._read_deadline_ns = self._finish_read, None, NEVER
        if reading is not None:
            reading()

    def _local_replica(self, number: int, kind: type[_Replica]) -> _Replica:
        group = self.router.replicas.get(number)
        if not isinstance(group, kind) or group.installing_snapshot:
            raise CommandError(b"ERR this node no longer has a replica of that shard")
        return group

    # -- logs

    def _fetch_log_entries(self, request: backup_messages.Fetch) -> backup_messages.Fetched:
        found: backup_messages.Fetched = {}
        bytes_left = MAX_REPLY_BYTES
        for number, (position, last) in request.wanted.items():
            group = self.router.replicas.get(number)
            if group is not None and group.has_log and not group.installing_snapshot:
                applied = group.machine.applied_term, group.machine.applied
                tail = self.buffer.tails.get(number) or Tail(applied)
                entries = found[number] = tail.entries_after(position, last, bytes_left)
                bytes_left -= sum([len(entry.payload) + ENTRY_BYTES for entry in entries or ()])
        return found

    def _sample_state(self, request: backup_messages.Sample) -> tuple[backup_messages.Position, bytes]:
        machine = self._local_replica(request.group, LogReplica).machine
        return (machine.applied_term, machine.applied), sampled_digest_of(machine.context, machine.applied)

    def _read_snapshot(self, request: backup_messages.ReadSnapshot, defer: DeferReply) -> object:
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
        sender, answer = self._snapshot[1], defer()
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

    def add_changes(self, group: int, keys: list[bytes] | None) -> None:
        """Remember a group's changed keys for the reader. None means that some are unknown."""
        if (changes := self._changes.get(group)) is None:
            return
        if keys is None or changes.size > MAX_BACKUP_TRACKING_BYTES:
            del self._changes[group]
            return
        changes.size += sum([len(key) + KEY_OVERHEAD_BYTES for key in keys if key not in changes.keys])
        changes.keys.update(dict.fromkeys(keys))

    def _list_changed_keys(self, request: backup_messages.Changed) -> list[bytes] | None:
        """Return the keys that changed since the previous `Changed` request. Return None if they are unknown,
        as when a request was skipped or repeated.
        """
        machine = self._local_replica(request.group, KeyedReplica).machine
        self.share_changes(request.group, machine.take_keys_since_backup())
        changes, self._changes[request.group] = self._changes.get(request.group), _ChangedKeys()
        before, self._last_changed_request[request.group] = (
            self._last_changed_request.get(request.group),
            request.number,
        )
        return list(changes.keys) if changes is not None and before == request.number - 1 else None

    def _scan_keys(self, request: backup_messages.ScanKeys) -> backup_messages.KeyPage:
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

    def _read_values(self, request: backup_messages.Read, defer: DeferReply) -> object:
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
        reading = self._finish_read = partial(defer(), found)
        self._read_deadline_ns = self.context.now_ns + READ_TIMEOUT_NS
        self.timer.advance(self._read_deadline_ns)
        bytes_left = MAX_REPLY_BYTES

        def on_value(key: bytes, outcome: Outcome) -> None:
            nonlocal bytes_left
            del keys[key]
            if isinstance(outcome, Answered) and outcome.reply[:1] == b"$" and bytes_left > 0:
                found[key] = decode_give_reply(outcome.reply)
                bytes_left -= len(outcome.reply)
            if not keys and self._finish_read is reading:
                self._end_read()

        for key in list(keys):
            group.export_key(key, partial(on_value, key))
        return REPLY_LATER
