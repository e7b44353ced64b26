"""Captures segments from a running cluster, in a session of its own as an export does."""

import random
from collections import Counter
from collections.abc import Collection

from comity.backup.capture import BackupCapture
from comity.backup.errors import BackupError
from comity.backup.format import WHOLE, Chunk, Pack, Packer, PackName
from comity.backup.node_client import Nodes
from comity.backup.service import RETRY_S
from comity.node.runtime.messages.backup import EXPORT_RUN, Greeting, export_progress
from comity.ops.export.snapshot import MAX_SNAPSHOT_ATTEMPTS, QUICK_RETRY_WINDOW_S, SEGMENT_BYTES
from comity.ops.follow.segments.inbox import Inbox
from comity.ops.follow.source import SourceLostKeysError

CAPTURE_INTERVAL_S = 0.4
"""The usual pause between recovery points. Each one may briefly pause the cluster's writes."""
QUIET_FAILURE_S = 2.0
"""Attempts often fail, as when the backup holds the barrier. That is a problem only if it lasts this long."""


class _OneClusterCapture(BackupCapture):
    """Reads only from the cluster that answered first. Names and log positions can recur in another one."""

    _directories: frozenset[str] = frozenset()
    """The data directories that the cluster is known to have had."""

    def poll_nodes(self) -> dict[str, Greeting]:
        """Leave out new nodes that cannot name their cluster yet. Raises `SourceLostKeysError`."""
        greetings = super().poll_nodes()
        for address, greeting in greetings.items():
            if not greeting.directories:
                continue
            if self._directories and self._directories.isdisjoint(greeting.directories):
                raise SourceLostKeysError(f"the source's node at {address} now belongs to another cluster")
            self._directories = self._directories.union(greeting.directories)
        return {at: each for at, each in greetings.items() if each.directories != () or not self._directories}


class NodesOrigin:
    """Captures one recovery point after another. `seeds` are the Redis addresses to contact first."""

    def __init__(self, nodes: Nodes, seeds: Collection[str]) -> None:
        self.problem = ""
        self._nodes = nodes
        packer = Packer(EXPORT_RUN, self._store, SEGMENT_BYTES)
        self._capture = _OneClusterCapture(nodes, seeds, packer, export_progress)
        self._inbox: Inbox | None = None
        self._progress_s = nodes.now_s()
        """The monotonic time of the last complete recovery point or piece of a snapshot."""
        self._marked_s = -QUICK_RETRY_WINDOW_S
        self._snapshot_attempts: Counter[int] = Counter()
        """How often each group's snapshot has begun since the last complete recovery point."""

    def _store(self, name: PackName, pack: Pack) -> None:
        assert self._inbox is not None
        attempts = self._snapshot_attempts
        attempts.update(each.group for each in pack.pieces if isinstance(each, Chunk) and not each.cursor)
        if max(attempts.values(), default=0) > MAX_SNAPSHOT_ATTEMPTS:  # Each one takes more disk space.
            raise BackupError(
                "the source changes faster than it can be copied; raise its bounds.backup_bytes"
            )
        self._inbox.add(name, pack)
        if name.kind == WHOLE and pack.moment is not None:
            self._inbox.deliver(name, pack.moment)
            self._progress_s = self._nodes.now_s()
            attempts.clear()

    def receive(self, inbox: Inbox) -> float:
        """Attempt a recovery point and continue the snapshots. Return the pause until the next call."""
        self._inbox, nodes, capture = inbox, self._nodes, self._capture
        began_s = nodes.now_s()
        capture.capture()
        if capture.run_cancelled:
            raise BackupError("the source's nodes run a release that cannot be followed; upgrade them first")
        if capture.fetch_snapshots(nodes.now_s() + CAPTURE_INTERVAL_S):
            self._progress_s = nodes.now_s()
        now_s = nodes.now_s()
        self.problem = capture.last_error if now_s > self._progress_s + QUIET_FAILURE_S else ""
        # Only a cutover retries quickly, which takes the barrier away from the backup. Two readers that keep
        # the same rhythm would collide there every time.
        is_urgent = now_s < self._marked_s + QUICK_RETRY_WINDOW_S
        interval_s = (RETRY_S if is_urgent else CAPTURE_INTERVAL_S) * random.uniform(0.75, 1.5)
        return max(0.0, began_s + interval_s - now_s)

    def mark(self) -> int:
        """Capture more often for a while, and return the present time by the clock of the recovery points."""
        self._marked_s = self._nodes.now_s()
        return self._nodes.wall_ms() + 1

    def later_writes(self) -> str:
        """Return "", because no partial recovery point is stored where a restore could read it."""
        return ""

    def receive_last(self, inbox: Inbox) -> None:
        """Do nothing, because every complete recovery point was delivered when it was captured."""

    def close(self) -> None:
        """Disconnect, which ends the session on the nodes."""
        self._nodes.connect_to(())
