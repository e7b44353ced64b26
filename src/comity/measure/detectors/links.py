"""Link-by-link simulation of all-to-all failure detectors.

If every node sends the same heartbeats to all others, and judges a peer only by that peer's heartbeats, then
the n(n-1) links are independent given the node failures. Any link can be simulated alone with exactly the
same result (a test compares with `DetectorCluster`). So a thousand nodes need only the links of crashed
nodes, plus a random sample for false suspicions.
"""

from collections.abc import Sequence
from typing import Any

from comity.detectors import CODEC
from comity.measure.detectors.scenarios import Contender, NodeFaults, RandomNetwork, Scenario, skip_window
from comity.measure.detectors.world import StatusChange, delivery_time
from comity.replica import NEVER, NodeId, SeededRng


class Links:
    """The links of one run, each simulated on demand."""

    def __init__(
        self, contender: Contender, scenario: Scenario, nodes: int, duration_ns: int, seed: int
    ) -> None:
        self.contender = contender
        self.nodes = nodes
        self.duration_ns = duration_ns
        self.seed = seed
        self.faults = NodeFaults(scenario, nodes, duration_ns, seed)
        self.network = RandomNetwork(scenario, seed, by_link=True)
        self._heartbeats_by_node: dict[NodeId, list[tuple[int, Any]]] = {}

    def simulate_observer(self, observer: NodeId, subjects: Sequence[NodeId]) -> list[StatusChange]:
        """Simulate one observer, and return the status changes that it sees for `subjects`."""
        detector = self.contender.build(observer, subjects, SeededRng(self.seed, f"node {observer}"))
        pauses = self.faults.pauses(observer)
        end_ns = min(self.duration_ns, self.faults.crashes.get(observer, NEVER) - 1)
        arrivals = self._arrivals(observer, subjects, end_ns)
        seen: list[StatusChange] = []
        place, count = 0, len(arrivals)
        detector.start(0)
        while True:
            due_ns = skip_window(pauses, detector.deadline_ns)
            if place < count and arrivals[place][0] <= due_ns:
                now_ns, _, source, message = arrivals[place]
                place += 1
                detector.receive(now_ns, source, message)
            elif due_ns <= end_ns:
                now_ns = due_ns
                detector.on_timer(now_ns)
            else:
                return seen
            if detector.has_output:
                seen.extend(
                    StatusChange(now_ns, observer, change.node, change.status)
                    for change in detector.drain(now_ns).transitions
                )

    def heartbeats_of(self, node: NodeId) -> list[tuple[int, Any]]:
        """Return a node's heartbeats as (departure time, message). All peers get the same ones."""
        departures = self._heartbeats_by_node.get(node)
        if departures is None:
            departures = self._heartbeats_by_node[node] = self._departures(node)
        return departures

    def traffic(self) -> tuple[int, int]:
        """Return the total messages and bytes that the whole group sends."""
        sent = [message for node in range(1, self.nodes + 1) for _, message in self.heartbeats_of(node)]
        return len(sent) * (self.nodes - 1), sum(len(CODEC.encode(each)) for each in sent) * (self.nodes - 1)

    def _departures(self, node: NodeId) -> list[tuple[int, Any]]:
        """Return a node's heartbeats as (departure time, message), by running its real detector. One peer is
        enough, because all peers get the same heartbeats.
        """
        other = 1 if node != 1 else 2
        detector = self.contender.build(node, (other,), SeededRng(self.seed, f"node {node}"))
        detector.start(0)
        pauses, blocks = self.faults.pauses(node), self.faults.message_holds(node)
        end_ns = min(self.duration_ns, self.faults.crashes.get(node, NEVER) - 1)
        departures: list[tuple[int, Any]] = []
        while (now_ns := skip_window(pauses, detector.deadline_ns)) <= end_ns:
            detector.on_timer(now_ns)
            leaves_ns = skip_window(blocks, now_ns)
            departures.extend((leaves_ns, send.message) for send in detector.drain(now_ns).send)
        return departures

    def _arrivals(
        self, observer: NodeId, subjects: Sequence[NodeId], end_ns: int
    ) -> list[tuple[int, int, NodeId, Any]]:
        """Return the heartbeats that `observer` gets, as sorted (time handled, arrival, sender, message)."""
        arrivals = []
        for subject in subjects:
            for leaves_ns, message in self.heartbeats_of(subject):
                delay_ns = self.network.delay(subject, observer)
                if delay_ns is None:
                    continue
                arrives_ns = leaves_ns + delay_ns
                handled_ns = delivery_time(self.faults, observer, arrives_ns)
                if handled_ns <= end_ns:
                    arrivals.append((handled_ns, arrives_ns, subject, message))
        arrivals.sort(key=lambda arrival: arrival[:3])
        return arrivals
