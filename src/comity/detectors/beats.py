"""The base of the all-to-all heartbeat detectors, which have one timeout for suspect and one for dead."""

import abc
import heapq
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from comity.detectors.detector import Detector, Status
from comity.detectors.messages import Heartbeat
from comity.detectors.options import HeartbeatOptions, PhiOptions
from comity.replica import NEVER, NodeId, SeededRng, Send


class Peer:
    """The detector's state for one member.

    `last_contact_ns` is the time of its last message of any kind (initially, when it was added), and
    `beat_ns` of its last heartbeat (NEVER before the first). `incarnation` and `sequence` are those of that
    heartbeat. `deadline_ns` is its next timeout check (NEVER once it is dead).
    """

    __slots__ = ("beat_ns", "deadline_ns", "incarnation", "last_contact_ns", "sequence", "status")

    def __init__(self, now_ns: int) -> None:
        self.last_contact_ns = now_ns
        self.beat_ns = NEVER
        self.deadline_ns = NEVER
        self.incarnation = 0
        self.sequence = 0
        self.status = Status.ALIVE


class BeatDetector(Detector):
    """Sends a heartbeat to every member each interval, and monitors theirs.

    A silent member becomes suspect and then dead according to `timeouts`, and a new heartbeat or other
    traffic revives it. The detector is therefore eventually perfect if delays eventually stay within the
    timeouts. The first heartbeat is jittered, so that nodes started together do not send together. A higher
    `incarnation`, after a restart, resets what others know about this node.
    """

    def __init__(
        self,
        node: NodeId,
        members: Iterable[NodeId],
        stream: SeededRng,
        options: HeartbeatOptions | PhiOptions,
        incarnation: int,
        note: Callable[..., None],
    ) -> None:
        super().__init__(node, note)
        self.incarnation = incarnation
        self.interval_ns = options.interval_ns
        self.max_members = options.max_members
        self.stream = stream
        """The random generator for the jitter of the first heartbeat."""
        self._initial_members = sorted({*members} - {node})
        self._peers: dict[NodeId, Peer] = {}
        self._members: tuple[NodeId, ...] = ()
        self._timeout_heap: list[tuple[int, NodeId]] = []
        self._sequence = 0
        self._next_heartbeat_ns = NEVER

    @abc.abstractmethod
    def timeouts(self, node: NodeId) -> tuple[int, int]:
        """Return the nanoseconds of silence after which a member is suspect, and after which it is dead."""

    def record_interval(self, node: NodeId, interval_ns: int) -> None:
        """Record the interval between two consecutive heartbeats of a member."""

    def reset_intervals(self, node: NodeId) -> None:
        """Discard a member's recorded heartbeat intervals."""

    # -- lifecycle

    def start(self, now_ns: int) -> None:
        self._next_heartbeat_ns = now_ns + self.stream.below(self.interval_ns)
        for node in self._initial_members:
            self.add_member(now_ns, node)
        self._schedule()

    def on_timer(self, now_ns: int) -> None:
        if now_ns >= self._next_heartbeat_ns:
            self._send_heartbeats(now_ns)
        while self._timeout_heap and self._timeout_heap[0][0] <= now_ns:
            deadline_ns, node = heapq.heappop(self._timeout_heap)
            peer = self._peers.get(node)
            if peer is not None and peer.deadline_ns == deadline_ns:
                self._on_timeout(now_ns, node, peer)
        self._schedule()

    def _send_heartbeats(self, now_ns: int) -> None:
        # Skip the intervals missed during a pause, instead of sending a burst.
        self._next_heartbeat_ns += self.interval_ns * (
            (now_ns - self._next_heartbeat_ns) // self.interval_ns + 1
        )
        self._sequence += 1
        message = Heartbeat(self.incarnation, self._sequence)
        self._outgoing.extend(Send(node, message) for node in self._members)

    def _on_timeout(self, now_ns: int, node: NodeId, peer: Peer) -> None:
        """Update a member's status at its deadline, and schedule the next check unless it is dead."""
        peer.deadline_ns = NEVER
        suspect_ns, dead_ns = self.timeouts(node)
        silence_ns = now_ns - peer.last_contact_ns
        found = Status.DEAD if silence_ns >= dead_ns else Status(int(silence_ns >= suspect_ns))
        if found > peer.status:
            peer.status = found
            self._report_transition(node, found, peer.incarnation)
        if peer.status is not Status.DEAD:
            self._set_timeout(node, peer)

    def _set_timeout(self, node: NodeId, peer: Peer) -> None:
        suspect_ns, dead_ns = self.timeouts(node)
        deadline_ns = peer.last_contact_ns + (suspect_ns if peer.status is Status.ALIVE else dead_ns)
        if deadline_ns < peer.deadline_ns:
            peer.deadline_ns = deadline_ns
            heapq.heappush(self._timeout_heap, (deadline_ns, node))

    def _schedule(self) -> None:
        """Set `deadline_ns` to the next heartbeat or timeout check, and prune the heap if it has grown too
        large.
        """
        if len(self._timeout_heap) > 4 * len(self._peers) + 64:
            self._timeout_heap = [
                (peer.deadline_ns, node) for node, peer in self._peers.items() if peer.deadline_ns != NEVER
            ]
            heapq.heapify(self._timeout_heap)
        self.deadline_ns = min(
            self._next_heartbeat_ns, self._timeout_heap[0][0] if self._timeout_heap else NEVER
        )

    # -- evidence

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        peer = self._peers.get(sender)
        if peer is None or not isinstance(message, Heartbeat):
            self.drop("not a member" if peer is None else "not a heartbeat", sender)
            return
        if (message.incarnation, message.sequence) <= (peer.incarnation, peer.sequence):
            self.drop("old or repeated heartbeat", sender)
            return
        if message.incarnation > peer.incarnation:
            peer.incarnation = message.incarnation
            peer.beat_ns = NEVER
            self.reset_intervals(sender)
        peer.sequence = message.sequence
        self.on_heartbeat(now_ns, sender)

    def on_heartbeat(self, now_ns: int, sender: NodeId) -> None:
        """Record a new heartbeat of `sender`, which must be a member."""
        peer = self._peers[sender]
        # An outage is not a sample of the heartbeat interval, and would inflate the timeouts.
        if peer.beat_ns != NEVER and peer.status is not Status.DEAD:
            self.record_interval(sender, now_ns - peer.beat_ns)
        peer.beat_ns = now_ns
        self.on_contact(now_ns, sender)

    def on_contact(self, now_ns: int, node: NodeId) -> None:
        peer = self._peers.get(node)
        if peer is None:
            return
        peer.last_contact_ns = max(peer.last_contact_ns, now_ns)
        if peer.status is not Status.ALIVE:
            peer.status = Status.ALIVE
            self._report_transition(node, Status.ALIVE, peer.incarnation)
        self._set_timeout(node, peer)
        self._schedule()

    # -- members

    def add_member(self, now_ns: int, node: NodeId) -> None:
        if node == self.node or node in self._peers:
            return
        if len(self._peers) >= self.max_members:
            raise ValueError(f"node {node} would be member {len(self._peers) + 1}: raise max_members")
        self._peers[node] = Peer(now_ns)
        self._members = tuple(sorted(self._peers))
        self.reset_intervals(node)
        self._set_timeout(node, self._peers[node])
        self._schedule()

    def remove(self, now_ns: int, node: NodeId) -> None:
        if self._peers.pop(node, None) is not None:
            self._members = tuple(sorted(self._peers))
            self._schedule()

    @property
    def members(self) -> tuple[NodeId, ...]:
        return self._members

    # -- queries

    def state(self, node: NodeId) -> Status:
        if node == self.node:
            return Status.ALIVE
        peer = self._peers.get(node)
        return Status.DEAD if peer is None else peer.status

    def level(self, now_ns: int, node: NodeId) -> float:
        if node == self.node:
            return 0.0
        peer = self._peers.get(node)
        if peer is None:
            return 2.0
        suspect_ns, dead_ns = self.timeouts(node)
        return self.level_after_silence(node, max(0, now_ns - peer.last_contact_ns), suspect_ns, dead_ns)

    def level_after_silence(self, node: NodeId, silence_ns: int, suspect_ns: int, dead_ns: int) -> float:
        """Return the suspicion level after this much silence, interpolated linearly between the timeouts."""
        if silence_ns < suspect_ns:
            return silence_ns / suspect_ns
        return 1 + (silence_ns - suspect_ns) / max(1, dead_ns - suspect_ns) if silence_ns < dead_ns else 2.0

    def check(self) -> None:
        queued = set(self._timeout_heap)
        for node, peer in self._peers.items():
            suspect_ns, dead_ns = self.timeouts(node)
            if not 0 < suspect_ns <= dead_ns:
                raise self._invariant_error(f"node {node} has invalid timeouts: {suspect_ns=}, {dead_ns=}")
            if (peer.deadline_ns == NEVER) is not (peer.status is Status.DEAD):
                raise self._invariant_error(
                    f"node {node} is {peer.status.name} but has the deadline {peer.deadline_ns}"
                )
            if peer.deadline_ns != NEVER and (peer.deadline_ns, node) not in queued:
                raise self._invariant_error(f"node {node} is not in the queue")
        if self._timeout_heap and self.deadline_ns > self._timeout_heap[0][0]:
            raise self._invariant_error(f"the deadline {self.deadline_ns} is after {self._timeout_heap[0]}")

    def status(self) -> Mapping[str, Any]:
        return {
            "kind": type(self).__name__.lower(),
            "incarnation": self.incarnation,
            "dropped": self.dropped,
            "members": {
                str(node): {"status": peer.status.name.lower(), "incarnation": peer.incarnation}
                for node, peer in sorted(self._peers.items())
            },
        }
