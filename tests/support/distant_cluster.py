"""An in-memory cluster whose links have a delay."""

from collections import deque

from tests.support.memory_cluster import Cluster


class DistantCluster(Cluster):
    """A cluster whose frames stay on their links, once `delays_frames` is set, until the next `hop`."""

    delays_frames = False

    def __init__(self, *args, **options):
        self.on_links = deque()
        super().__init__(*args, **options)

    def turned(self, node, turn):
        if self.delays_frames:
            self.on_links += [(node, *frame) for frame in turn.frames]
            turn.frames = []

    def hop(self, delay_ms=30):
        """Let the one-way delay pass, and deliver the frames that were on the links before."""
        frames, self.on_links = self.on_links, deque()
        self.run(delay_ms)
        for sender, receiver, envelopes in frames:
            if receiver not in self.hosts:
                continue
            self.hosts[receiver].set_time(self.now_ns, self.wall_ms)
            self.hosts[receiver].peer_input.on_frame(sender, envelopes)
        for node in self.hosts:
            self.turn(node)


class LanCluster(Cluster):
    """A started cluster whose frames take half a millisecond, so that commands overlap."""

    frames = None

    def __init__(self):
        super().__init__()
        self.elect()
        self.run(100)
        self.frames = []

    def turned(self, node, turn):
        if self.frames is not None:
            self.frames += [(node, *frame) for frame in turn.frames]
            turn.frames = []

    def run(self, milliseconds):
        for _ in range(milliseconds):
            super().run(1)
            for _ in range(2 if self.frames else 0):
                frames, self.frames = self.frames, []
                for node, peer, envelopes in frames:
                    if (node, peer) not in self.cut:
                        self.hosts[peer].set_time(self.now_ns, self.wall_ms)
                        self.hosts[peer].peer_input.on_frame(node, envelopes)
                        self.turn(peer)
