"""A full simulation of a group of failure detectors, with every node and message."""

import heapq

import msgspec

from comity.detectors import CODEC, Detector, Status
from comity.measure.detectors.scenarios import Contender, NodeFaults, RandomNetwork, Scenario, skip_window
from comity.replica import NEVER, NodeId, SeededRng


class StatusChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change in the status that `observer` assigns to `subject`."""

    time_ns: int
    observer: NodeId
    subject: NodeId
    status: Status


class Run(msgspec.Struct):
    """The status changes of one run, and the number and total bytes of the messages sent.

    Lost messages are counted. UDP and IP headers are not.
    """

    seen: list[StatusChange]
    messages: int = 0
    size: int = 0


DELIVER, WAKE = 0, 1
"""The kinds of event: a message arrives, or a timer fires. At equal times the lower runs first."""
_Event = tuple[int, int, int, int, NodeId, NodeId, object]
"""(time, kind, arrival time as a tie-breaker, sequence number, node, sender, message)."""


class DetectorCluster:
    """A group of failure detectors in virtual time.

    At equal times, messages are handled before timers, as in an event loop that polls its sockets first.
    """

    def __init__(
        self,
        contender: Contender,
        scenario: Scenario,
        nodes: int,
        duration_ns: int,
        seed: int,
        *,
        by_link: bool = False,
        audit: bool = False,
    ) -> None:
        self.faults = NodeFaults(scenario, nodes, duration_ns, seed)
        self.network = RandomNetwork(scenario, seed, by_link=by_link)
        self.duration_ns = duration_ns
        self.checks_invariants = audit
        everyone = tuple(range(1, nodes + 1))
        self.detectors: dict[NodeId, Detector] = {
            node: contender.build(node, everyone, SeededRng(seed, f"node {node}")) for node in everyone
        }
        self.run = Run([])
        """The results so far."""
        self._crash_times_ns = {node: self.faults.crashes.get(node, NEVER) for node in everyone}
        self._timer_due_ns = dict.fromkeys(everyone, NEVER)
        self._events: list[_Event] = []
        self._event_sequence = 0

    def simulate(self) -> Run:
        """Run the simulation to its end, and return the results."""
        for node, detector in self.detectors.items():
            detector.start(0)
            self._after_turn(0, node, detector)
        events = self._events
        while events:
            now_ns, kind, _, _, node, source, message = heapq.heappop(events)
            if now_ns > self.duration_ns:
                break
            if now_ns >= self._crash_times_ns[node]:
                continue
            detector = self.detectors[node]
            if kind == DELIVER:
                detector.receive(now_ns, source, message)
            else:
                if self._timer_due_ns[node] == now_ns:
                    self._timer_due_ns[node] = NEVER
                if now_ns < detector.deadline_ns:
                    self._set_alarm(node, detector)
                    continue
                detector.on_timer(now_ns)
            if self.checks_invariants:
                detector.check()
            self._after_turn(now_ns, node, detector)
        return self.run

    def _after_turn(self, now_ns: int, node: NodeId, detector: Detector) -> None:
        """Set the detector's timer, record its status changes and send its messages."""
        self._set_alarm(node, detector)
        if not detector.has_output:
            return
        taken = detector.drain(now_ns)
        for change in taken.transitions:
            self.run.seen.append(StatusChange(now_ns, node, change.node, change.status))
        if not taken.send:
            return
        leaves_ns = skip_window(self.faults.message_holds(node), now_ns)
        last: object = None
        size = 0
        for send in taken.send:
            if send.message is not last:
                last, size = send.message, len(CODEC.encode(send.message))
            self.run.messages += 1
            self.run.size += size
            self._deliver(leaves_ns, node, send.peer, send.message)

    def _deliver(self, leaves_ns: int, source: NodeId, target: NodeId, message: object) -> None:
        """Schedule a message's arrival, unless the network loses it."""
        delay_ns = self.network.delay(source, target)
        if delay_ns is not None:
            arrives_ns = leaves_ns + delay_ns
            self._push(
                delivery_time(self.faults, target, arrives_ns), DELIVER, arrives_ns, target, source, message
            )

    def _set_alarm(self, node: NodeId, detector: Detector) -> None:
        due_ns = skip_window(self.faults.pauses(node), detector.deadline_ns)
        if due_ns < self._timer_due_ns[node]:
            self._timer_due_ns[node] = due_ns
            self._push(due_ns, WAKE, due_ns, node, 0, None)

    def _push(
        self, time_ns: int, kind: int, place: int, node: NodeId, source: NodeId, message: object
    ) -> None:
        """Queue an event. `place` is the time that breaks ties among events of one time and kind."""
        self._event_sequence += 1
        heapq.heappush(self._events, (time_ns, kind, place, self._event_sequence, node, source, message))


def delivery_time(fates: NodeFaults, node: NodeId, arrives_ns: int) -> int:
    """Return when `node` handles a message that arrives at `arrives_ns`, waiting out pauses and held
    messages.
    """
    return skip_window(fates.message_holds(node), skip_window(fates.pauses(node), arrives_ns))
