"""A replica's part in a comparison: when it applies the marker entry, it flushes, and then reads the result.

A replica heeds only a marker that it has been invited to, so replaying the log starts no work. It gives up
when the queries stop, because its view keeps the engine from reclaiming space.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.messages.scrub import Damage, DigestQuery, DigestReport, LargeKey, Stage
from comity.node.scrub.pacer import JOB_KIND, Pacer, Task
from comity.store.errors import StoreError
from comity.store.machine.stored_digest import StoredDigest
from comity.units import SECOND_NS

SILENCE_NS = 10 * SECOND_NS
"""Either side of a comparison stops waiting for the other after this long without a message."""
MIN_ABANDONED_BYTES = 256 << 20
"""A reading is given up once its group has lost this much, and three quarters of its size."""
MAX_HOLD_NS = SECOND_NS
"""How long applying may pause at a marker, for an earlier flush to end."""


@dataclass(eq=False)
class Reading:
    """One replica's state in one comparison."""

    replica: LogReplicaBase
    marker: int
    coordinator: int
    queried_ns: int
    stage: Stage = "ready"
    index: int = 0
    stored: StoredDigest | None = None
    task: Task | None = None
    held_since_ns: int = 0
    """When the marker was applied, or 0 unless the flush is awaited."""
    engine_failures: int = 0
    """The engine's failed writes until the marker. The recovery from another one closes all views."""

    def keeps_mostly_deleted_data(self) -> bool:
        """Return whether the view delays the return of much disk space, as after a flush. A paced reading
        takes hours, and a new one of the remaining data is shorter.
        """
        if self.stage != "reading" or self.task is None or self.stored is None:
            return False
        before, now = self.stored.meta.weight, self.replica.machine.context.weight
        return 4 * now < before and before - now >= MIN_ABANDONED_BYTES

    def has_marker_state(self) -> bool:
        """Return whether the view shows the state at the marker. A slow flush or a snapshot prevents that."""
        return self.stored is not None and self.stored.meta.applied == self.index

    def report(self) -> DigestReport:
        """Return the answer to a query."""
        digest = b"" if self.stored is None else self.stored.digest
        return DigestReport(self.marker, self.stage, self.index, digest)


class Digests:
    """The comparisons in which this node's replicas take part, at most one for each group."""

    def __init__(
        self,
        jobs: StorageJobs,
        pacer: Pacer,
        send_report: Callable[[int, int, DigestReport], None],
        on_damage: Callable[[Damage], None],
    ) -> None:
        self._context, self._jobs, self._pacer = jobs.context, jobs, pacer
        self._send_report, self._on_damage = send_report, on_damage
        self.readings: dict[int, Reading] = {}
        self.largest_keys: dict[int, tuple[LargeKey, ...]] = {}
        self.damage: dict[int, Damage] = {}
        """The groups whose last digest has failed."""

    def on_query(self, peer: int, replica: LogReplicaBase, query: DigestQuery) -> None:
        """Join a comparison, in place of any earlier one of the group, and report how far it is."""
        reading = self.readings.get(replica.number)
        if reading is None or reading.marker != query.marker:
            self.end(replica.number)
            reading = self.readings[replica.number] = Reading(replica, query.marker, peer, 0)
            replica.machine.on_marker = partial(self._on_marker, reading)
        reading.queried_ns = self._context.now_ns
        if reading.stage == "ready" and 0 < query.index <= replica.machine.applied:
            reading.stage = "missed"  # A snapshot or a restart has taken the replica past the marker.
        self._send_report(peer, replica.number, reading.report())

    def _on_marker(self, reading: Reading, marker: int) -> None:
        if marker != reading.marker or reading.stage != "ready":
            return
        jobs, context, group = self._jobs, self._context, reading.replica.number
        reading.index = reading.replica.machine.applied
        if context.stopping or jobs.disk_full:
            self._advance(reading, "missed")
            return
        reading.held_since_ns, reading.engine_failures = context.now_ns, context.metrics.state_failures
        errors: list[Exception] = []

        def take_view() -> None:
            try:
                reading.stored = StoredDigest(jobs.engine, group)
            except StoreError as error:
                errors.append(error)

        jobs.flush_and_run(JOB_KIND, take_view, partial(self._on_view, reading, errors))
        self._advance(reading, "reading")

    def _on_view(self, reading: Reading, errors: list[Exception]) -> None:
        reading.held_since_ns, stored = 0, reading.stored
        if self.readings.get(reading.replica.number) is not reading:
            self._release(reading)
        elif stored is None or not reading.has_marker_state():
            self._on_read(reading, errors[0] if errors else None)
        else:
            reading.task = Task(stored.slices(), partial(self._on_read, reading))
            self._pacer.add(reading.task)

    def _on_read(self, reading: Reading, error: Exception | None) -> None:
        replica, stored = reading.replica, reading.stored
        self._release(reading)
        if stored is not None and stored.digest:
            self.damage.pop(replica.number, None)
            self.largest_keys[replica.number] = tuple(
                LargeKey(key, kind.decode(), size) for size, key, kind in sorted(stored.largest, reverse=True)
            )
            self._advance(reading, "done")
            return
        self._advance(reading, "missed")
        is_transient = isinstance(error, MemoryError) or (
            isinstance(error, StoreError) and not getattr(error, "damage", True)
        )
        is_same_engine = reading.engine_failures == self._context.metrics.state_failures
        if error is not None and not is_transient and is_same_engine and self.is_current(reading):
            # Other exceptions may quote the data.
            reason = (
                str(error)
                if isinstance(error, StoreError)
                else f"a record is invalid ({type(error).__name__})"
            )
            self.damage[replica.number] = Damage("shard", replica.name, reason, (replica.number,))
            self._on_damage(self.damage[replica.number])

    def is_current(self, reading: Reading) -> bool:
        """Return whether the replica still has the state that was read, and no snapshot in its place."""
        replica, stored = reading.replica, reading.stored
        return (
            self._jobs.replicas.get(replica.number) is replica
            and not replica.installing_snapshot
            and (stored is None or stored.meta.generation == replica.machine.stats()["generation"])
        )

    def _advance(self, reading: Reading, stage: Stage) -> None:
        reading.stage = stage
        self._send_report(reading.coordinator, reading.replica.number, reading.report())

    def _release(self, reading: Reading) -> None:
        if reading.task is not None:
            reading.task.is_cancelled = True
        if reading.stored is not None:
            self._jobs.add(JOB_KIND, reading.stored.close, lambda: None)  # It follows any running slice.

    def end(self, group: int) -> None:
        """Leave the group's comparison, if there is one."""
        if (reading := self.readings.pop(group, None)) is not None:
            reading.replica.machine.on_marker = None
            self._stop_holding(reading)
            if reading.stage == "reading":
                self._release(reading)

    def _stop_holding(self, reading: Reading) -> None:
        if reading.held_since_ns:
            reading.held_since_ns = 0
            self._jobs.resume_applying()

    def tick(self) -> None:
        """Give up what has waited too long, and forget the groups that this node no longer has."""
        now_ns, jobs = self._context.now_ns, self._jobs
        for group, reading in [*self.readings.items()]:
            if now_ns - reading.held_since_ns > MAX_HOLD_NS:
                self._stop_holding(reading)
            is_gone = jobs.replicas.get(group) is not reading.replica
            if is_gone or jobs.disk_full or now_ns - reading.queried_ns > SILENCE_NS:
                self.end(group)
            elif reading.keeps_mostly_deleted_data():
                self._release(reading)
                self._advance(reading, "missed")
        self.largest_keys = {
            group: keys for group, keys in self.largest_keys.items() if group in jobs.replicas
        }
        self.damage = {group: each for group, each in self.damage.items() if group in jobs.replicas}
