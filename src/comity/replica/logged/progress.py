"""What the owner of a log knows of a replica that follows it: how far it matches, what is on its way to it.

The states are those of etcd's raft library, after 10.2.1 of Ongaro's thesis (pipelining): PROBE sends one
Append at a time until the logs are known to match; REPLICATE sends ahead of the replies, bounded in bytes and
messages (what is not acknowledged is the Sent list of van Renesse & Schneider 2004, section 3); SNAPSHOT
sends chunks, because the entries are gone or the replica's history is another.
"""

from __future__ import annotations

import enum
from collections import deque

from comity.replica.effects import NodeId
from comity.replica.logged.flow_control import CatchUpWindow
from comity.replica.logged.snapshots import Transfer


class ProgressState(enum.IntEnum):
    """How a replica is being sent the log."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


PROBE = ProgressState.PROBE
REPLICATE = ProgressState.REPLICATE
SNAPSHOT = ProgressState.SNAPSHOT


PATIENCE_NS_PER_MIB = 60_000_000
"""For each MiB on its way an answer may take that much longer. To send it again before it can have arrived
would only make it later."""


class Progress:
    """One follower; a leader may keep one of itself."""

    __slots__ = (
        "awaited_ns",
        "commit_sent",
        "heard_ns",
        "inflight",
        "inflight_bytes",
        "match",
        "next",
        "node",
        "pace",
        "paused",
        "probe_bytes",
        "received",
        "retracted",
        "round",
        "sent_ns",
        "state",
        "transfer",
    )

    def __init__(self, node: NodeId, next_index: int, now_ns: int) -> None:
        self.node = node
        self.match = 0
        """Its log is durable and equal to this one up to here."""
        self.next = next_index
        """The next entry to send."""
        self.state = PROBE
        self.heard_ns = now_ns
        """When it last said anything."""
        self.received = 0
        """What it last said it holds, durable or not."""
        self.retracted = False
        """Whether it once lacked what it had acknowledged."""
        self.sent_ns = now_ns
        """When an Append was sent last."""
        self.inflight: deque[tuple[int, int]] = deque()
        """(last index, bytes) of each Append sent in REPLICATE and not acknowledged."""
        self.inflight_bytes = 0
        self.paused = False
        """In PROBE, whether an Append is out."""
        self.probe_bytes = 0
        """Its size."""
        self.pace = CatchUpWindow()
        self.transfer: Transfer | None = None
        self.round = 0
        """The last round of heartbeats that it answered."""
        self.commit_sent = 0
        """The highest commit index sent to it."""
        self.awaited_ns = 0
        """Until when it is told of commits at once, because its clients wait for them."""

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.inflight.clear()
        self.inflight_bytes = 0
        self.transfer = None

    def become_probe(self, next_index: int) -> None:
        """Find out where the logs match, starting with the entry before `next_index`."""
        self._enter(PROBE)
        self.next = max(next_index, self.match + 1)

    def become_replicate(self) -> None:
        """The logs match up to `match`: send ahead."""
        self._enter(REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, retry_ns: int) -> None:
        """What it needs is not in the log."""
        self._enter(SNAPSHOT)
        self.transfer = Transfer(retry_ns)

    def sent(self, last_index: int, size_bytes: int, now_ns: int) -> None:
        """An Append ending at `last_index` is on its way."""
        self.sent_ns = now_ns
        if self.state is REPLICATE:
            self.next = last_index + 1
            self.inflight.append((last_index, size_bytes))
            self.inflight_bytes += size_bytes
        else:
            self.paused = True
            self.probe_bytes = size_bytes

    def acknowledged(self, index: int) -> bool:
        """It holds everything up to `index`; whether that is news."""
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            self.inflight_bytes -= inflight.popleft()[1]
        if self.next <= index:
            self.next = index + 1
        if index <= self.match:
            return False
        self.match = index
        return True

    def retract(self, index: int) -> None:
        """It lacks what follows `index`, though it has acknowledged more. Held to that, it would never
        be sent those entries again."""
        self.match = min(self.match, index)
        self.retracted = True

    def overdue(self, now_ns: int, retry_ns: int) -> bool:
        """Whether what was sent must be taken for lost. retry_ns: in what time a small Append is answered."""
        size_bytes = self.probe_bytes if self.paused else self.inflight_bytes
        wait_ns = retry_ns + (size_bytes >> 20) * PATIENCE_NS_PER_MIB
        return (self.paused or bool(self.inflight)) and now_ns - self.sent_ns >= wait_ns

    @property
    def needs(self) -> int:
        """Entries after this index must be kept for it."""
        if self.transfer is not None and self.transfer.index > self.match:
            return self.transfer.index
        return self.match

    def flaw(self, last: int) -> str:
        """What contradicts itself, where the log ends at `last`; empty where nothing does."""
        if not self.match < self.next <= last + 1:
            return f"match {self.match} < next {self.next} <= last {last} + 1"
        if (self.state is SNAPSHOT) != (self.transfer is not None) or (
            self.paused and self.state is not PROBE
        ):
            return f"state {self.state.name}, paused {self.paused} and transfer {self.transfer} do not agree"
        if (self.inflight and self.state is not REPLICATE) or bool(self.inflight) != (
            self.inflight_bytes > 0
        ):
            return f"{len(self.inflight)} messages of {self.inflight_bytes} bytes in {self.state.name}"
        return ""
