"""Keeps the history of every node on every node, so that it outlives the node that it describes.

A node sends each new sample to its peers. After a peer connects, and now and then in case a message was lost,
the node asks for the samples that it lacks: from one peer at a time, and about one node at a time.
"""

from typing import Any

import msgspec

from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.history import HistoryRequest, HistorySamples, Marker, Sample, Traffic
from comity.node.status.cluster import ClusterStatus
from comity.node.status.history.sampler import MARKED_EVENTS, Sampler
from comity.node.status.history.timeline import COARSE_S, FINE_S, Timeline, decode, fine_since_s
from comity.observe.log import level_of
from comity.observe.messages import message_of
from comity.units import SECOND_NS

MAX_NODES = 64
"""The maximum number of nodes whose history is kept, counting this node and former members."""
RESPONSE_TIMEOUT_NS = 4 * SECOND_NS
REPAIR_INTERVAL_NS = 600 * SECOND_NS
"""How often a node compares its history with that of a peer that has stayed connected."""


class HistoryKeeper:
    """Samples this node, exchanges samples with its peers, and answers the dashboard's queries."""

    def __init__(self, context: NodeContext, cluster_status: ClusterStatus) -> None:
        self.context = context
        self.cluster_status = cluster_status
        self.peers = cluster_status.peers
        self.timelines: dict[int, Timeline] = {}
        self._sampler = Sampler(context, cluster_status)
        self._sampled_s = 0
        self._asked_by_ns: dict[int, int] = {}
        """When each peer last sent a `HistoryRequest`, which shows that it keeps a history."""
        self._compared_ns: dict[int, int] = {}
        """When this node last began a comparison with each peer."""
        self._unfinished: set[int] = set()
        """The peers with which the last comparison has not ended."""
        self._awaited: tuple[int, int, int] | None = None
        """The peer, the node and the deadline of the request in flight."""

    @property
    def _now_s(self) -> int:
        return self.context.wall_ms // 1000

    def tick(self) -> None:
        """Take a sample if one is due, and catch up with the peers. Call this at least every `FINE_S`."""
        try:
            self._age()
            self._sample()
            self.catch_up()
        except Exception as error:  # noqa: BLE001  # A fault in the charts must not stop the node.
            self.context.report_internal_error(error, component="history")

    def _age(self) -> None:
        for node, timeline in list(self.timelines.items()):
            timeline.age(self._now_s)
            if not timeline.samples:
                del self.timelines[node]

    def _sample(self) -> None:
        # The time is rounded up, so that a chart never shows an effect before the event that caused it.
        at_s, node = (self._now_s // FINE_S + 1) * FINE_S, self.context.node
        if at_s == self._sampled_s:
            return
        self._sampled_s = at_s
        timeline = self.timelines.setdefault(node, Timeline(self._now_s))
        if at_s in timeline.samples:  # The node has restarted, or its clock went back.
            return
        timeline.add(self._sampler.take(at_s))
        body = messages.encode(HistorySamples(node, timeline.between(at_s, at_s)))
        for peer in sorted(self.peers.up):
            if self._keeps_history(peer):
                self.context.send(peer, 0, messages.KIND_HISTORY_SAMPLES, body)

    # -- peers

    def _keeps_history(self, peer: int) -> bool | None:
        """Return whether a connected peer understands the history messages, or None if that is unknown.

        Only evidence from the current connection counts, because the peer may have been downgraded.
        """
        connected_ns = self.peers.connected_since_ns[peer]
        if self._asked_by_ns.get(peer, -1) >= connected_ns:
            return True
        status = self.cluster_status.status_since(peer, connected_ns)
        return None if status is None else status.keeps_history

    def catch_up(self) -> None:
        """Begin a comparison with the next peer that may have samples that this node lacks."""
        now_ns = self.context.now_ns
        support = {peer: self._keeps_history(peer) for peer in sorted(self.peers.up)}
        self.cluster_status.poll([peer for peer, keeps in support.items() if keeps is None])
        if self._awaited is not None and now_ns < self._awaited[2]:
            return
        self._awaited = None
        peers = sorted(filter(support.get, support), key=lambda peer: self._compared_ns.get(peer, -1))
        due = [
            peer
            for peer in peers
            if peer in self._unfinished
            or self._compared_ns.get(peer, -1) < self.peers.connected_since_ns[peer]
        ]
        if not due and now_ns - max(self._compared_ns.values(), default=0) >= REPAIR_INTERVAL_NS:
            due = peers
        if due:
            self._compared_ns[due[0]] = now_ns
            self._unfinished.add(due[0])
            self._request(due[0], 0)  # No node has the ID 0, so the response only names the first node.

    def _request(self, peer: int, node: int) -> None:
        self._awaited = (peer, node, self.context.now_ns + RESPONSE_TIMEOUT_NS)
        known = list(self.timelines[node].samples) if node in self.timelines else []
        body = messages.encode(HistoryRequest(node, known))
        self.context.send(peer, 0, messages.KIND_HISTORY_REQUEST, body)

    def on_request(self, peer: int, number: int, request: HistoryRequest) -> None:
        """Send a peer the samples of one node that it lacks."""
        self._asked_by_ns[peer] = self.context.now_ns
        self._age()
        timeline, known = self.timelines.get(request.node), set(request.known)
        samples = [data for at_s, data in timeline.samples.items() if at_s not in known] if timeline else []
        following = min((node for node in self.timelines if node > request.node), default=0)
        body = messages.encode(HistorySamples(request.node, samples, following))
        self.context.send(peer, 0, messages.KIND_HISTORY_SAMPLES, body)

    def on_samples(self, peer: int, number: int, message: HistorySamples) -> None:
        """Store a peer's samples and, if they answer the request in flight, continue the comparison."""
        node, samples = message.node, [decode(data) for data in message.samples]
        self._age()
        others = self.timelines.keys() - {self.context.node}
        if samples and (node in others or node == self.context.node or len(others) < MAX_NODES - 1):
            timeline = self.timelines.setdefault(node, Timeline(self._now_s))
            for sample in samples:
                timeline.add(sample)
        if message.following is None or self._awaited is None or self._awaited[:2] != (peer, node):
            return
        if message.following > node:
            self._request(peer, message.following)
        else:
            self._awaited = None
            self._unfinished.discard(peer)
            self.catch_up()

    # -- queries

    def to_json(self, from_s: int, to_s: int) -> bytes:
        """Return a JSON document with every node's samples between two Unix times, as arrays whose elements
        `columns` names.
        """
        document: dict[str, Any] = {
            "now_s": self._now_s,
            "fine_since_s": fine_since_s(self._now_s),
            "fine_s": FINE_S,
            "coarse_s": COARSE_S,
            "columns": {kind.__name__.lower(): kind.__struct_fields__ for kind in (Sample, Traffic, Marker)},
            "events": {
                name: {
                    "message": message_of(name, {}),
                    "level": "warning" if name == "alert" else level_of(name),
                }
                for name in MARKED_EVENTS
            },
            "nodes": {
                node: [msgspec.Raw(data) for data in timeline.between(from_s, to_s)]
                for node, timeline in sorted(self.timelines.items())
            },
        }
        return msgspec.json.encode(document)

    def last_seen_s(self) -> dict[int, int]:
        """Return the latest Unix time at which each node is known to have been running."""
        seen = {node: max(each.samples) - FINE_S for node, each in self.timelines.items() if each.samples}
        for node, contact_ns in self.peers.last_contact_ns.items():
            contact_s = self._now_s - (self.context.now_ns - contact_ns) // SECOND_NS
            seen[node] = max(seen.get(node, 0), contact_s)
        return seen
