"""The leader's record of a follower's replication progress.

The states are those of etcd's raft library (pipelining, Ongaro's thesis 10.2.1). PROBE sends one Append at a
time until the logs are known to match. REPLICATE pipelines Appends within byte and message limits; the
unacknowledged ones are the Sent list of van Renesse & Schneider 2004, section 3. SNAPSHOT sends chunks,
because the entries were compacted or the follower has diverged.
"""

import enum
from collections import deque

from comity.replica.effects import NodeId
from comity.replica.logged.pace import Pace
from comity.replica.logged.snapshots import Transfer


class ProgressState(enum.IntEnum):
    """The mode in which the log is sent to a follower."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


PROBE = ProgressState.PROBE
REPLICATE = ProgressState.REPLICATE
SNAPSHOT = ProgressState.SNAPSHOT


TIMEOUT_NS_PER_MIB = 60_000_000
"""The extra retransmission timeout per MiB in flight. Resending too early only adds delay."""
HELD_ACK_FACTOR = 8
"""Lengthens the timeout for a follower that has all of a large window, and is slowing the leader down."""


class Progress:
    """The replication progress of one follower, or of the leader itself."""

    __slots__ = (
        "commit_sent",
        "eager_commit_until_ns",
        "has_lost_entries",
        "inflight",
        "inflight_bytes",
        "last_contact_ns",
        "match",
        "next",
        "node",
        "pace",
        "paused",
        "probe_bytes",
        "received",
        "round",
        "sent_ns",
        "state",
        "transfer",
        "was_outrun",
    )

    def __init__(self, node: NodeId, next_index: int, now_ns: int) -> None:
        self.node = node
        self.match = 0
        """The index up to which the follower's log is durable and matches ours. Invariant: match < next."""
        self.next = next_index
        """The index of the next entry to send."""
        self.state = PROBE
        self.last_contact_ns = now_ns
        """The time of the follower's last message. It starts as the time at which this record was created,
        and a Raft leader that wakes from quiescence renews it.
        """
        self.received = 0
        """The index that the follower's last heartbeat reply reported as received, durable or not."""
        self.has_lost_entries = False
        """Whether the follower has ever lost entries that it had acknowledged."""
        self.sent_ns = now_ns
        """The time at which the last Append was sent."""
        self.inflight: deque[tuple[int, int]] = deque()
        """(last index, bytes) of each Append sent in REPLICATE and not acknowledged."""
        self.inflight_bytes = 0
        self.paused = False
        """Whether a probe is in flight. Only set in PROBE."""
        self.probe_bytes = 0
        """The size of the probe in flight."""
        self.transfer: Transfer | None = None
        """The snapshot transfer to the follower. Only set in SNAPSHOT."""
        self.pace = Pace()
        self.was_outrun = False
        """Whether the follower is catching up, and entries that it needed had to be dropped meanwhile."""
        self.round = 0
        """The latest heartbeat round that the follower acknowledged."""
        self.commit_sent = 0
        """The highest commit index sent to the follower."""
        self.eager_commit_until_ns = 0
        """The time until which the follower is sent each new commit index at once, because its clients are
        waiting.
        """

    def _enter(self, state: ProgressState) -> None:
        """Change the state, and forget the Appends and the snapshot transfer in flight."""
        self.state = state
        self.paused = False
        self.inflight.clear()
        self.inflight_bytes = 0
        self.transfer = None

    def become_probe(self, next_index: int) -> None:
        """Enter PROBE, so that the next Append starts at `next_index`, or after `match` if that is later."""
        self._enter(PROBE)
        self.next = max(next_index, self.match + 1)

    def become_replicate(self) -> None:
        """Enter REPLICATE, so that the entries after `match` are pipelined."""
        self._enter(REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, retry_ns: int) -> None:
        """Enter SNAPSHOT with a new transfer."""
        self._enter(SNAPSHOT)
        self.transfer = Transfer(retry_ns)

    def on_append_sent(self, last_index: int, size_bytes: int, now_ns: int) -> None:
        """Record that an Append ending at `last_index` was sent."""
        self.sent_ns = now_ns
        if self.state is REPLICATE:
            self.next = last_index + 1
            self.inflight.append((last_index, size_bytes))
            self.inflight_bytes += size_bytes
        else:
            self.paused = True
            self.probe_bytes = size_bytes

    def on_ack(self, index: int) -> bool:
        """Record an acknowledgement up to `index`. Return True if `match` advanced."""
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            self.inflight_bytes -= inflight.popleft()[1]
        if self.next <= index:
            self.next = index + 1
        if index <= self.match:
            return False
        self.match = index
        return True

    def lower_match(self, index: int) -> None:
        """Lower `match` to `index` for a follower that lost acknowledged entries, so that they are resent."""
        self.match = min(self.match, index)
        self.has_lost_entries = True

    def is_near(self, index: int) -> bool:
        """Return True if the follower is replicating, and has `index` or keeps pace with the writes."""
        return self.state is REPLICATE and (self.match >= index or self.pace.is_kept)

    def lag(self, last: int) -> int:
        """Return how many of the entries up to `last` the follower lacks.

        `match` is 0 until the first acknowledgement, which says nothing about the follower's log. Until
        then, count only from where the probe starts: the entries that this leader has added, or more after a
        rejection.
        """
        return max(0, last - self.presumed_match)

    @property
    def presumed_match(self) -> int:
        """`match`, or until the first acknowledgement the index after which the probe starts."""
        return self.match if self.match or self.state is REPLICATE else self.next - 1

    def overdue(self, now_ns: int, retry_ns: int) -> bool:
        """Return True if the Appends in flight have timed out. `retry_ns` is the timeout of a small one."""
        size_bytes = self.probe_bytes if self.paused else self.inflight_bytes
        wait_ns = retry_ns + (size_bytes >> 20) * TIMEOUT_NS_PER_MIB
        if self.inflight_bytes >> 20 and self.received >= self.next - 1:
            wait_ns *= HELD_ACK_FACTOR
        return (self.paused or bool(self.inflight)) and now_ns - self.sent_ns >= wait_ns

    @property
    def retain_after(self) -> int:
        """The index after which entries must be retained for this follower."""
        if self.transfer is not None and self.transfer.index > self.match:
            return self.transfer.index
        return self.match

    def find_violation(self, last: int) -> str:
        """Describe a violated invariant, or return "". `last` is the leader's last log index."""
        if not self.match < self.next <= last + 1:
            return f"expected match {self.match} < next {self.next} <= last {last} + 1"
        if (self.state is SNAPSHOT) != (self.transfer is not None) or (
            self.paused and self.state is not PROBE
        ):
            return f"state {self.state.name}, paused {self.paused} and transfer {self.transfer} do not agree"
        if (self.inflight and self.state is not REPLICATE) or bool(self.inflight) != (
            self.inflight_bytes > 0
        ):
            return (
                f"{len(self.inflight)} messages with {self.inflight_bytes} bytes "
                f"cannot be in flight in state {self.state.name}"
            )
        return ""
