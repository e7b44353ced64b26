"""The interface through which a migration worker reads a source group, and its implementation for
log-replicated groups.
"""

import abc
import sys
from collections.abc import Callable, Container, Iterator, Sequence

from comity.formats import resp
from comity.node.control.migration.client_export import ClientExport
from comity.node.groups.internal_requests import new_session, submit
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.store.bulk.blocks import Records
from comity.store.commands.migration import FREEZE, copy_commands
from comity.store.commands.patches import PatchSender, is_large
from comity.store.engines.layout import EXPIRES_MS, VALUE, Cell
from comity.store.machine.migration_cursor import KeyCells, MigrationCursor
from comity.store.values.records import decode_cell

OUTRUN_KEYS = 2048
"""A copy hurries once the changed keys are this far ahead of it."""

KeyCopies = list[tuple[bytes, list[list[bytes]]]]
"""Keys, each with the commands that recreate its value in another group."""


class MigrationSource(abc.ABC):
    """Supplies the keys of a migrating group to a worker, while clients keep writing to them."""

    def __init__(self, group: LocalReplica, prefix: bytes, on_ready: Callable[[int], None]) -> None:
        self.group = group
        self.prefix = prefix
        """The prefix of the keys to migrate; empty for all keys."""
        self.frozen = False
        """Whether the freeze has taken effect, so that no more writes are accepted."""
        self.error = self.fatal_error = ""
        """`error` makes the controller restart the migration, and `fatal_error` makes it abort the
        migration.
        """
        self.keys_copied = 0
        """The number of keys handed to the worker, including repeats."""
        self.on_ready = on_ready
        """Called with a delay in nanoseconds, after which more keys may be available."""

    @abc.abstractmethod
    def next_batch(self, limit: int) -> KeyCopies:
        """Return about `limit` keys that still need copying, with their current values."""

    def next_with_records(self, limit: int) -> tuple[KeyCopies, Records]:
        """Like `next_batch`, but return stored records in place of commands where the source can. None of
        these keys is in flight.
        """
        return self.next_batch(limit), {}

    @abc.abstractmethod
    def requeue(self, keys: list[bytes]) -> None:
        """Queue these keys to be copied again."""

    def postpone(self, keys: list[bytes]) -> None:
        """Requeue keys that were not sent because an earlier version was still in flight."""
        self.requeue(keys)

    def enable_patches(self, in_flight: Container[bytes]) -> None:
        """If the source supports it, copy large values in chunks and then send only their edits. Keys in
        `in_flight` are not sent until their previous copy has been acknowledged.
        """

    @abc.abstractmethod
    def rewind(self) -> None:
        """Start a second pass over all keys. Called at most once, while the source is drained."""

    @property
    @abc.abstractmethod
    def is_drained(self) -> bool:
        """Whether `next_batch` has no more keys to return until the next `collect_changes`."""

    @abc.abstractmethod
    def collect_changes(self) -> int:
        """Queue the keys written since the previous call, and return the number of changed keys."""

    @abc.abstractmethod
    def freeze(self, since: int, absent: Sequence[int]) -> None:
        """Start blocking writes as of catalogue version `since`, and set `frozen` once that has taken effect.

        Replicas in `absent` are not waited for.
        """

    def unfreeze(self) -> None:
        """Cancel the freeze."""
        self.frozen = False

    @property
    def is_outrun(self) -> bool:
        """Whether the copy must speed up to keep pace with changed keys."""
        return False

    @property
    def txns_decided(self) -> bool:
        """Whether the source has no prepared transaction whose outcome is still unknown."""
        return True

    @property
    def txns_finished(self) -> bool:
        """Whether the source holds no transaction record that another group may still ask about."""
        return True

    def export_sessions(self, export: ClientExport) -> Iterator[list[bytes]]:
        """Return commands that copy the source's client sessions, which deduplicate retried requests, to a
        log-replicated target.
        """
        return iter(())

    def next_sessions(self) -> list[bytes] | None:
        """Return a command that copies the client sessions which were read along with keys, if any were."""
        return None

    def close(self) -> None:
        """Release the source's resources when its worker stops."""


class LogSource(MigrationSource):
    """A migration source that reads a local log replica, whose state is final once it has applied
    the freeze.
    """

    def __init__(self, group: LogReplicaBase, prefix: bytes, on_ready: Callable[[int], None]) -> None:
        super().__init__(group, prefix, on_ready)
        self.machine = group.machine
        self.cursor = MigrationCursor(self.machine.context, prefix)
        self.machine.migration_cursors.append(self.cursor)
        self._pending_freeze_version = 0
        """The catalogue version of the freeze command in flight; 0 if there is none."""
        self._keys_in_flight: Container[bytes] | None = None
        """The keys whose previous copy has not reached the target yet. None until `enable_patches`
        is called.
        """
        self._patch_senders: dict[bytes, PatchSender] = {}
        """For each key with a large value that has been partly or fully copied, the object that tracks which
        chunks and edits the target still lacks.
        """

    def next_batch(self, limit: int) -> KeyCopies:
        """Return the next keys from the migration cursor, with the commands that copy them."""
        return self._copies_of(self.cursor.next(limit))

    def next_with_records(self, limit: int) -> tuple[KeyCopies, Records]:
        found, records = self.cursor.next_with_records(limit)
        # A record must not overtake an earlier copy, or replace the value that later edits will build on.
        begun: list[Container[bytes]] = [dict(found), self._patch_senders, self._keys_in_flight or ()]
        for others in filter(None, begun):
            for key in list(filter(others.__contains__, records)):
                found.append((key, decode_cell(records.pop(key), self.machine.context.rows)))
        self.keys_copied += len(records)
        return self._copies_of(found), records

    def _copies_of(self, found: KeyCells) -> KeyCopies:
        if self._detect_lost_track():
            return []
        self.keys_copied += len(found)
        needs_care = self._patch_senders or self._keys_in_flight
        return [
            (key, self._commands_for_key(key, cell))
            if needs_care or cell is None or cell[VALUE].__class__ is not bytes
            else (key, copy_commands(key, cell))
            for key, cell in dict(found).items()
        ]

    def _detect_lost_track(self) -> bool:
        """Return whether the cursor no longer knows which keys have changed, and if so, set `error`."""
        self.error = self.error or self.cursor.lost_reason
        return bool(self.error)

    def _commands_for_key(self, key: bytes, cell: Cell | None) -> list[list[bytes]]:
        """Return the commands that update the target's copy of a key, or extend it by one chunk."""
        if self._keys_in_flight is None:
            return copy_commands(key, cell)
        if key in self._keys_in_flight:
            return []
        if key in self._patch_senders and (
            cell is None or not self._patch_senders[key].is_tracking(cell[VALUE])
        ):
            self._patch_senders.pop(key).close()
        if cell is None or not (key in self._patch_senders or is_large(cell[VALUE])):
            return copy_commands(key, cell)
        sender = self._patch_senders.get(key)
        if sender is None:
            sender = self._patch_senders[key] = PatchSender(cell[VALUE], copied=False)
        commands = sender.commands(key, cell[VALUE], cell[EXPIRES_MS])
        if not sender.all_elements_sent:
            self.cursor.requeue([key])
            self.keys_copied -= 1  # The key counts once, with its last chunk.
        return commands

    def enable_patches(self, in_flight: Container[bytes]) -> None:
        """From now on, copy large values in chunks and then send only their edits. Keys in `in_flight` are
        not sent until their previous copy has been acknowledged.
        """
        self._keys_in_flight = in_flight

    def postpone(self, keys: list[bytes]) -> None:
        """Requeue keys that were not sent because an earlier copy was still in flight. Unlike `requeue`, this
        does not restart the chunked copy of a large value.
        """
        self.cursor.requeue(keys)

    def requeue(self, keys: list[bytes]) -> None:
        """Copy these keys again in full, because the state of their copies is unknown."""
        for key in keys:
            if key in self._patch_senders:
                self._patch_senders.pop(key).close()
        self.cursor.requeue(keys)

    def rewind(self) -> None:
        """Restart the scan of all keys."""
        self.cursor.rewind()

    @property
    def is_drained(self) -> bool:
        """Whether the scan has finished and no changed keys are queued."""
        return self.cursor.scan_complete and self.cursor.is_drained

    def collect_changes(self) -> int:
        """Queue the keys written since the previous call, and return the number of changed keys. If that is
        unknown, return a number that lets no stage finish.
        """
        changed = self.cursor.collect_changes()
        return sys.maxsize if self._detect_lost_track() else changed

    @property
    def is_outrun(self) -> bool:
        return self.cursor.excess_changes > OUTRUN_KEYS

    @property
    def txns_decided(self) -> bool:
        """Whether the log has no prepared transaction whose outcome is still unknown."""
        return not self.machine.context.txns.votes

    @property
    def txns_finished(self) -> bool:
        """Whether the log holds no transaction record that another group may still ask about."""
        return not self.machine.context.txns.has_pending

    def freeze(self, since: int, absent: Sequence[int]) -> None:
        """Propose a freeze command, after which the log rejects writes routed under an older catalogue."""

        def on_reply(replies: list[bytes]) -> None:
            if (
                self._pending_freeze_version == since
            ):  # Otherwise the reply belongs to a freeze that was cancelled.
                self.frozen, self._pending_freeze_version = replies == [resp.OK], 0

        if self._pending_freeze_version == since:
            return
        self._pending_freeze_version = since
        if submit(self.group, [[FREEZE, b"%d" % since]], on_reply, new_session(self.group.context)):
            self._pending_freeze_version = 0

    def unfreeze(self) -> None:
        """Cancel the freeze, and ignore the reply to any freeze command in flight."""
        super().unfreeze()
        self._pending_freeze_version = 0

    def export_sessions(self, export: ClientExport) -> Iterator[list[bytes]]:
        """Return commands that copy the client sessions, which deduplicate retried requests: all of them at
        first, and later only the changes.
        """
        return export.commands(self.machine.context.clients, self.cursor.session_tombstones)

    def close(self) -> None:
        """Unregister the migration cursor, and stop tracking changes to large values."""
        self.machine.migration_cursors.remove(self.cursor)
        for sender in self._patch_senders.values():
            sender.close()
