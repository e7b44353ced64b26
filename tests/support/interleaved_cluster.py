"""An in-memory cluster in which a test chooses the order of frames and WAL writes."""

from collections import defaultdict, deque
from functools import partial

import msgspec
from tests.support.memory_cluster import MILLISECOND_NS, Cluster, step_on_input, step_on_timer

from comity.node.runtime.config import KeyspaceConfig, NodeLimits
from comity.node.runtime.messages.core import KIND_CORE, KIND_FORWARD


class Interleaved(Cluster):
    """A cluster whose frames and WAL writes stay pending until a seeded schedule picks them."""

    joins_frames = False
    """Whether a node may receive several pending messages of a peer in one frame."""

    def __init__(self, count, keyspaces, options, is_fast, writes_at_once=False):
        self.options, self.writes_at_once = options, writes_at_once
        self.pending = defaultdict(deque)
        """The events on their way to a node, by (node, source). Source 0 is the node's disk."""
        self.sent = defaultdict(list)
        bounds = NodeLimits(segment_bytes=8 << 10, flush_bytes=8 << 10)
        super().__init__(count, keyspaces, bounds, fast_path=is_fast)

    def write_now(self, node, sequence, frame):
        if not self.writes_at_once:
            return None
        self.sent[node, 0].append(frame)
        return 0

    def configured(self, config):
        keyspaces = tuple(KeyspaceConfig(name=each.name, options=self.options) for each in config.keyspaces)
        return msgspec.structs.replace(config, keyspaces=keyspaces)

    def handle(self, node, general, fast, *arguments):
        """Pass an event to a node as an I/O driver does, and run the turns that it needs."""
        host = self.hosts[node]
        host.set_time(self.now_ns, self.wall_ms, self.fast_path)
        (fast if self.fast_path else general)(*arguments)
        self.perform(node, self.step_outputs[node].take())
        while (not host.context.on_fast_path and host.has_work()) or (
            host.deadline_ns <= self.now_ns and host.on_timer()
        ):
            self.perform(node, host.turn())
        host.check()
        if self.writes_at_once and (writes := self.pending[node, 0]):
            self.handle(node, host.on_wal_written, host.fast_path.on_wal_written, writes.popleft())

    def perform(self, node, turn):
        for connection, data in turn.replies:
            self.replies[node, connection] = self.replies.get((node, connection), b"") + data
        if turn.wal_write is not None:
            self.sent[node, 0].append(turn.wal_write.data)
            self.pending[node, 0].append(turn.wal_write.sequence)
        for job in turn.jobs:
            self.hosts[node].set_time(self.now_ns, self.wall_ms)
            self._run(self.hosts[node], job)
        for peer, envelopes in turn.frames:
            self.pending[peer, node] += envelopes
            self.sent[node, peer] += [each for each in envelopes if each[1] in (KIND_CORE, KIND_FORWARD)]

    def deliver_one(self, rng):
        waiting = sorted(key for key, events in self.pending.items() if events)
        if waiting:
            node, source = rng.choice(waiting)
            host, event = self.hosts[node], self.pending[node, source].popleft()
            if source:
                frame, later = [event], self.pending[node, source]
                while later and self.joins_frames and rng.random() < 0.8:
                    frame.append(later.popleft())
                self.handle(node, host.peer_input.on_frame, host.fast_path.on_frame, source, frame)
            else:
                self.handle(node, host.on_wal_written, host.fast_path.on_wal_written, event)

    def submit(self, node, chunks):
        host = self.hosts[node]
        self.handle(node, host.client_input.on_chunks, partial(step_on_input, host), chunks)

    def tick(self):
        self.now_ns += MILLISECOND_NS
        self.wall_ms += 1
        for node, host in self.hosts.items():
            if host.deadline_ns <= self.now_ns:
                self.handle(node, host.on_timer, partial(step_on_timer, host))
