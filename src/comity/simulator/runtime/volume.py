"""The identity of a simulated node's data directory, and which peers' directory IDs it should have stored."""

from typing import NamedTuple

from comity.simulator.runtime.disk import Disk
from comity.simulator.settings import Case
from comity.store.engines.memory import MemoryEngine

EMPTY_DISK = "empty-disk"
"""The kind of fault that restarts a node on an empty directory, see `comity.simulator.faults.lost_disk`."""
WIPE_GATEWAY = "wipe-gateway"
"""The kind of fault that replaces a gateway's directory for good."""
COPY_DISK, ROLLBACK = "copy-disk", "rollback"
"""The kinds of fault that copy a disk and put the copy back, see `faults.rolled_back_disk`."""


class DiskCopy(NamedTuple):
    """A snapshot of a machine's log and state, and its wall clock at that time."""

    disk: Disk
    engine: MemoryEngine
    wall_ms: int


class Volume:
    """Names the data directory of one node. Directories have names only in cases that replace a disk."""

    def __init__(self, case: Case, node: int) -> None:
        is_named = any(fault.kind in (EMPTY_DISK, WIPE_GATEWAY, ROLLBACK) for fault in case.faults)
        self.name = f"disk of {node}" if is_named and not case.settings.hides_rollbacks else ""
        self.unmounted: tuple[str, Disk, MemoryEngine] | None = None
        """The original name, log and state, while the node runs on an empty directory."""
        self.copy: DiskCopy | None = None
        self.has_lost_writes = False
        """Whether a fault has wiped the directory or rolled it back, for good."""
        self._recording_write_by_peer: dict[int, int] = {}
        """For each peer, the sequence number of a WAL write that began after its handshake.

        Once that write is durable, a correct node has stored the peer's directory ID.
        """

    @property
    def is_intact(self) -> bool:
        """Whether the node runs on its own directory, which has all its durable writes."""
        return self.unmounted is None and not self.has_lost_writes

    def on_handshake(self, peer: int, disk: Disk) -> None:
        """Note which WAL write will store the peer's directory ID, skipping one that may be in progress."""
        if self.unmounted is None:
            self._recording_write_by_peer.setdefault(peer, disk.last_durable_sequence + 2)

    def has_recorded(self, peer: int, disk: Disk) -> bool:
        """Return True if a correct node would have a durable record of the peer's directory by now."""
        return (
            peer in self._recording_write_by_peer
            and disk.last_durable_sequence >= self._recording_write_by_peer[peer]
        )

    def on_crash(self, disk: Disk) -> None:
        """Forget the peers whose directory ID may not have reached the disk before the crash."""
        if self.unmounted is None:
            self._recording_write_by_peer = {
                peer: at
                for peer, at in self._recording_write_by_peer.items()
                if disk.last_durable_sequence >= at
            }
