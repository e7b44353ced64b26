"""Migration of registers into a new view (CASPaxos, section 2.3).

While a view has `outgoing` nodes, a quorum needs a majority of both `nodes` and `outgoing`. Each replica gets
all its registers chosen by such a joint quorum, by reading them and rewriting them if necessary. After that
the outgoing nodes are no longer needed.
"""

from comity.protocols.paxos.common import SETTLED_EPOCH_KEY, WIPING_EPOCH_KEY, SharedState, encode
from comity.protocols.paxos.messages import Survey, Surveyed
from comity.protocols.paxos.outbox import Outbox
from comity.protocols.paxos.timers import Timed
from comity.replica import NodeId
from comity.replica.logged.chunk_window import MAX_WINDOW_CHUNKS, ChunkWindow
from comity.replica.registers import CLIENT
from comity.replica.walks import PAUSE, walk_with_pauses

WIPE_BATCH_KEYS = 4096
"""The maximum number of old registers deleted in one step."""


class WipeTimer(Timed):
    """The timer for deleting the next batch of registers from an earlier membership."""

    __slots__ = ()


class KeyMigration(Timed):
    """The progress of migrating this replica's registers into the current view."""

    __slots__ = ("confirmed", "inflight", "position", "scan_finished", "survey", "window")

    def __init__(self, survey: Survey) -> None:
        super().__init__()
        self.survey = survey
        """The request that asks each replica to confirm the view."""
        self.confirmed: dict[NodeId, bool] = {}
        """The replicas that have confirmed the view."""
        self.position: tuple[int, bytes] = (0, b"")
        """The (hash, storage key) of the last entry scanned."""
        self.inflight: dict[bytes, int] = {}
        """The keys being migrated, each with the size of its stored acceptor state in bytes."""
        self.scan_finished = False
        """Whether the scan has reached the last key."""
        self.window = ChunkWindow()
        """The limit on `inflight`, in chunks of keys."""


class Reconfigurer:
    """A replica's part of a view change: wiping stale registers and migrating current ones."""

    def __init__(self, common: SharedState, outbox: Outbox) -> None:
        self.common = common
        self.options = common.options
        self.disk = common.disk
        self.quorums = common.quorums
        self.outbox = outbox
        self.settled = common.load_int(SETTLED_EPOCH_KEY)
        """The highest epoch for which this replica has finished migrating its registers."""
        self.migrated_key_count = 0
        """The number of keys migrated since this process started."""
        self.migration: KeyMigration | None = None
        self.wipe_timer = WipeTimer()
        self._wipe_position = 0
        self._chunk_keys = -(-self.options.move_window // MAX_WINDOW_CHUNKS)

    # -- joining

    def mark_for_wipe(self) -> None:
        """Mark this replica's old registers for deletion, because it is joining the group.

        Registers from an earlier membership could bring back keys whose tombstones have since been erased.
        """
        self.quorums.wiping_epoch = self.quorums.view.epoch
        self._wipe_position = 0
        self.disk.put(WIPING_EPOCH_KEY, encode(self.quorums.wiping_epoch))

    def wipe_old_registers(self, now_ns: int) -> bool:
        """Delete a bounded batch of old registers. Return True once all are gone."""
        names: list[bytes] = []
        for position, name, _ in walk_with_pauses(self.disk.cells, self._wipe_position):
            if name == PAUSE or len(names) == WIPE_BATCH_KEYS or (names and self.disk.cells.full):
                self._wipe_position = position
                self.common.timers.arm(self.wipe_timer, now_ns + 1)
                break
            if name[:1] == CLIENT:
                names.append(name)
        else:
            self.quorums.wiping_epoch = 0
            self.disk.put(WIPING_EPOCH_KEY, encode(0))
        for name in names:
            self.disk.put(name, None)
        return not self.quorums.wiping_epoch

    # -- migration

    def begin(self, now_ns: int) -> None:
        """Start the migration by asking all replicas to confirm the view. Without outgoing nodes, finish at
        once.
        """
        if not self.quorums.view.outgoing:
            self.finish_migration()
        elif self.migration is None:
            self.migration = KeyMigration(Survey(self.common.counter.allocate()))
            self.common.timers.arm(self.migration, now_ns + self.common.rtt.retry_timeout_ns())
            self.outbox.broadcast(self.migration.survey)

    def next_keys(self, move: KeyMigration) -> list[bytes]:
        """Return the next keys to migrate, and mark them as in flight."""
        options = self.options
        if not self.can_start_keys(move):
            return []
        keys: dict[bytes, int] = {}
        window = self.window_keys(move) - len(move.inflight)
        room = options.move_bytes - sum(move.inflight.values())
        move.scan_finished = True
        for position, name, cell in walk_with_pauses(self.disk.cells, move.position[0]):
            if (position, name) <= move.position:
                continue
            if len(keys) == window or room <= 0:
                move.scan_finished = False
                break
            move.position = (position, name)
            if name == PAUSE:
                move.scan_finished = False
                break
            if name[:1] == CLIENT:
                keys[name[1:]] = len(cell)
                room -= len(cell)
        move.inflight.update(keys)
        return list(keys)

    def window_keys(self, move: KeyMigration) -> int:
        """Return how many keys may be in flight now."""
        return min(self.options.move_window, self._chunk_keys * move.window.chunks)

    def can_start_keys(self, move: KeyMigration) -> bool:
        """Return True if keys remain and at least half of the migration window is free."""
        return (
            not move.scan_finished
            and len(move.inflight) * 2 <= self.window_keys(move)
            and sum(move.inflight.values()) * 2 <= self.options.move_bytes
        )

    def key_moved(self, key: bytes) -> None:
        """Record that the value of `key` is chosen by a quorum of the current view."""
        if self.migration is not None and self.migration.inflight.pop(key, None) is not None:
            self.migrated_key_count += 1
            if not self.migrated_key_count % self._chunk_keys:
                self.migration.window.on_ack(self.common.rtt.estimate()[0], was_resent=False)

    def is_migration_complete(self, move: KeyMigration) -> bool:
        """Return True if all keys are migrated and a quorum has confirmed the view.

        The previous view can then choose nothing more, and our minimum ballot for absent keys covers the
        tombstones that it erased.
        """
        return move.scan_finished and not move.inflight and self.quorums.has_quorum(move.confirmed)

    def finish_migration(self) -> None:
        """Record durably that this replica no longer needs the previous view."""
        if self.migration is not None:
            self.migration.deadline_ns = -1
            self.migration = None
        self.settled = self.quorums.view.epoch
        self.disk.put(SETTLED_EPOCH_KEY, encode(self.settled))
        self.common.report.remember("settled", self.settled)

    def on_surveyed(self, now_ns: int, sender: NodeId, item: Surveyed) -> None:
        """Record that `sender` has adopted the current view."""
        if self.migration is not None and self.migration.survey.number == item.number:
            self.migration.confirmed[sender] = True

    def on_timer(self, now_ns: int, move: KeyMigration) -> None:
        """Ask the silent replicas again to confirm the view, until a quorum has done so."""
        if move is self.migration and not self.quorums.has_quorum(move.confirmed):
            self.outbox.send(self.quorums.voters_except(move.confirmed), move.survey)
            self.common.timers.arm(move, now_ns + self.options.retry_max_ns)

    def find_violation(self) -> str:
        """Describe a violated invariant of the migration state, or return ""."""
        epoch = self.quorums.view.epoch
        if self.settled > epoch:
            return f"the settled epoch {self.settled} exceeds the current epoch"
        if self.migration is not None and self.settled == epoch:
            return "a migration is running in a settled view"
        return ""
