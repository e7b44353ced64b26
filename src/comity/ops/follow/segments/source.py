"""The `Source` for a comity cluster."""

import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple, Protocol

from comity.backup.errors import BackupError
from comity.backup.gaps import missed_writes_warning
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.write_state import state_of
from comity.ops.backup_common import scratch_storage
from comity.ops.export.snapshot import ENGINE_MEMORY_BYTES
from comity.ops.follow.segments.inbox import Delivery, Inbox, Receiver
from comity.ops.follow.segments.local_copy import LocalCopy
from comity.ops.follow.source import Changes, Position, Stored, WritesNotBlockedError

ADVANCE_S = 0.2
"""After this long, `advance` begins no further recovery point, and interrupts a load."""
THREAD_SWITCH_S = 0.0005
"""How long a busy thread may keep the interpreter. At Python's default of 5 ms, a capture would outlast the
nodes' write barrier whenever the follower is busy.
"""
CLOSE_TIMEOUT_S = 3.0


class Origin(Protocol):
    """Where segments come from."""

    problem: str
    """Why no recovery points arrive at present, or ""."""

    def receive(self, inbox: Inbox) -> float:
        """Deliver what is new, and return the seconds until the next call."""

    def mark(self) -> int:
        """Hurry, and return a time such that a recovery point that begins then has all writes so far."""

    def later_writes(self) -> str:
        """Say which stored writes the last complete recovery point lacks, and how to keep them, or ""."""

    def receive_last(self, inbox: Inbox) -> None:
        """Deliver the last complete recovery point, without relying on the cluster."""

    def close(self) -> None:
        """Disconnect."""


class Primary(NamedTuple):
    """How a promotion reaches the cluster that the segments come from."""

    answers: Callable[[], bool] = bool
    """Returns, within a few seconds for each node, whether any node replies."""
    block: Callable[[], None] = lambda: None
    """Blocks its writes even if no further recovery point can arrive. Raises `WritesNotBlockedError`."""


class SegmentSource:
    """Keeps a local copy of a comity cluster, in a directory within `scratch`. Raises `BackupError`.

    `block` makes the cluster reject writes, or raises `WritesNotBlockedError`. `receiver` starts the thread
    that fills the inbox. Without `has_stores`, the keys of etcd's stores are left out.
    """

    def __init__(
        self,
        origin: Origin,
        block: Callable[[], None],
        scratch: Path | None = None,
        receiver: Callable[[Callable[[], float], Inbox], Receiver] = Receiver,
        primary: Primary | None = None,
        has_stores: bool = True,
    ) -> None:
        self._origin, self._block = origin, block
        self.primary = primary or Primary()
        with ExitStack() as stack:
            path, engine = stack.enter_context(
                scratch_storage(scratch, encrypted=True, memory_bytes=ENGINE_MEMORY_BYTES)
            )
            self._copy = LocalCopy(engine, stack.enter_context(tempfile.TemporaryFile(dir=path)), has_stores)
            self._inbox = inbox = Inbox(path / "segments")
            stack.callback(sys.setswitchinterval, sys.getswitchinterval())
            sys.setswitchinterval(THREAD_SWITCH_S)
            self._receiver = receiver(lambda: origin.receive(inbox), inbox)
            self._resources = stack.pop_all()
        self._load: Iterator[None] | None = None
        """The rest of a load that was interrupted."""
        self._applied_bytes = 0
        """How much the inbox had received when the copy last reached a recovery point."""
        self._has_blocked = self._is_blocked = self._is_stopped = False
        self._mark_ms: int | None = None
        self._writes_at_end: int | None = None
        """The copy's `client_writes` at the first recovery point after the mark."""
        self._points_after_end = 0

    def advance(self, wait_s: float) -> Changes:
        """Move to the recovery points that have arrived, waiting up to `wait_s` if there is none."""
        delivery = None if self._load else self._inbox.take(wait_s)
        until_s = time.monotonic() + ADVANCE_S
        self._continue_load(until_s)
        while delivery is not None:
            is_load = not self._copy.continues_to(delivery.name)
            self._load = self._apply(delivery)
            self._continue_load(until_s if is_load else None)
            delivery = self._inbox.take(0) if not self._load and time.monotonic() < until_s else None
        if self._load:
            return Changes()
        changes, self._copy.changes = self._copy.changes, Changes()
        return changes

    def _apply(self, delivery: Delivery) -> Iterator[None]:
        copy = self._copy
        packs = ((number, self._inbox.pop(file)) for number, file in delivery.files.items())
        yield from copy.move_to(delivery.name, delivery.point, packs)
        self._applied_bytes = self._inbox.received_bytes
        if self._writes_at_end is not None:
            self._points_after_end += 1
        elif self._mark_ms is not None and delivery.point.since_ms >= self._mark_ms:
            self._writes_at_end = None if copy.has_writes_in_doubt else copy.client_writes

    def _continue_load(self, until_s: float | None = None) -> None:
        for _ in self._load or ():
            if until_s is not None and time.monotonic() >= until_s:
                return
        self._load = None

    def later_writes(self) -> str:
        """See `Origin.later_writes`."""
        return self._origin.later_writes()

    def stop_at_last_point(self) -> None:
        """Move to the last complete recovery point for good, and resolve its transactions in doubt.

        The next `advance` reports the changes. This needs no node of the cluster.
        """
        if self._is_stopped:
            return
        self._receiver.stop()
        self._origin.receive_last(self._inbox)
        self._continue_load()
        while (delivery := self._inbox.take(0)) is not None:
            self._load = self._apply(delivery)
            self._continue_load()
        if self._copy.point is None:
            raise BackupError(self._origin.problem or "no complete recovery point has arrived")
        self._copy.image.resolve_transactions()
        self._is_stopped = True

    def position(self) -> Position:
        """Return the time at which the copy's recovery point began."""
        point = self._copy.point
        is_loading = point is None or self._load is not None
        return Position(
            point.since_ms if point else 0,
            self._inbox.received_bytes - self._applied_bytes if is_loading else 0,
            problem=self._origin.problem,
            is_loading=is_loading,
        )

    def catalogue(self) -> Catalogue | None:
        """Return the keyspaces, users and settings at the copy's recovery point, or None before the first."""
        return None if self._copy.point is None else self._copy.image.catalogue

    def byzantine_keyspaces(self) -> set[str]:
        """Return the names of the Byzantine keyspaces, which the catalogue lacks."""
        return {group.name for group in self._copy.image.groups.values() if group.replication == "byzantine"}

    @property
    def was_encrypted(self) -> bool:
        """Whether the cluster is known to encrypt its data at rest, even if its backup does not."""
        return self._copy.was_encrypted

    def external_keyspaces(self) -> Collection[str]:
        """Return the names of the keyspaces in external backends, whose keys the copy lacks."""
        return self._copy.image.external_keyspaces if self._copy.point else ()

    def dropped_siblings(self) -> dict[str, str]:
        """Return a description for each keyspace that has values which `keys` omits."""
        image = self._copy.image
        names = [name for each in self._copy.keyspaces.values() for name in each]
        return {name: text for name in names for text in image.dropped_siblings(name)}

    @property
    def warning(self) -> str:
        """Why the copy may lack acknowledged writes of a leaderless keyspace, or ""."""
        return missed_writes_warning(self._copy.point.groups.values()) if self._copy.point else ""

    def databases(self) -> Collection[int]:
        """Return the numbers of the databases that exist."""
        return sorted(self._copy.keyspaces)

    def keys(self, database: int, start: int = 0) -> Iterator[tuple[bytes, Stored]]:
        """Yield each key of a database once, from the hash `start` on."""
        return self._copy.keys(database, start)

    def first_copy(self, database: int) -> None:
        """Return None, because `keys` is the only way."""

    def find(self, database: int, key: bytes) -> Stored | None:
        """Return a key's value, or None."""
        return self._copy.find(database, key)

    def is_external(self, database: int, key: bytes) -> bool:
        """Return whether a key belongs in an external backend, so that the copy knows nothing of it."""
        return self._copy.keyspace_of(database, key) in self._copy.image.external_keyspaces

    def stores(self) -> list[bytes]:
        """Return the keyspaces of the cluster's etcd stores."""
        return [name.encode() for name in self._copy.image.stores] if self.catalogue() else []

    def may_be_moving(self, database: int, key: bytes) -> bool:
        """Return False, because a recovery point covers all groups."""
        return False

    def libraries(self) -> dict[bytes, bytes]:
        """Return the code of each function library, by name."""
        libraries = catalogue.libraries if (catalogue := self.catalogue()) else {}
        return {name.encode(): code for name, code in libraries.items()}

    def block_writes(self) -> None:
        """Make the cluster reject writes. Raises `WritesNotBlockedError`."""
        self._block()
        self._has_blocked = True

    def mark_end(self) -> None:
        """End at the next recovery point that has no transaction in doubt."""
        self._mark_ms, self._writes_at_end, self._points_after_end = self._origin.mark(), None, 0
        self._is_blocked, self._has_blocked = self._has_blocked, False  # An earlier block may be lifted.
        self._receiver.wake()

    def confirm_end(self) -> bool:
        """Return whether the end has been reported. Without a block, the next point must show no writes."""
        if self._load or self._copy.changes != Changes():
            return False
        if self._is_stopped or self._writes_at_end is None:
            return self._is_stopped
        if not self._is_blocked and self._copy.client_writes != self._writes_at_end:
            raise WritesNotBlockedError("clients are still writing to the source")
        if self._is_blocked and not state_of(self._copy.image.catalogue).is_blocked:
            raise WritesNotBlockedError("the source has lost its write block during the cutover")
        return self._is_blocked or self._points_after_end > 0

    def close(self) -> None:
        """Disconnect, and delete the copy."""
        self._receiver.stop(0)
        self._origin.close()
        self._receiver.stop(CLOSE_TIMEOUT_S)
        self._origin.close()  # The thread may have connected again in its last attempt.
        self._resources.close()
