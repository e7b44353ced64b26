"""An in-memory cluster with freezes and stalls, and its Pub/Sub clients."""

from tests.support.memory_client import TextClient
from tests.support.memory_cluster import Cluster


class Network(Cluster):
    """A cluster whose nodes can be frozen, and whose links can delay frames."""

    def __init__(self, *args, **options):
        self.kinds, self.frozen, self.stalled, self.delayed = [], {}, set(), []
        super().__init__(*args, **options)

    def turned(self, node, turn):
        self.kinds += [(node, peer, each[1]) for peer, frame in turn.frames for each in frame]
        frames, turn.frames = turn.frames, []
        for peer, frame in frames:
            if peer in self.frozen or (node, peer) in self.stalled:
                self.delayed.append((node, peer, frame))
            else:
                turn.frames.append((peer, frame))

    def freeze(self, node):
        self.frozen[node] = self.hosts.pop(node)

    def resume(self):
        """End all delays. Timers fire first, and the frames of the highest sender arrive next."""
        self.hosts.update(self.frozen)
        delayed, self.frozen, self.stalled, self.delayed = self.delayed, {}, set(), []
        self.run(1)
        for each in sorted(delayed, key=lambda each: -each[0]):
            self.deliver_frame(*each)

    def set_links(self, one, other, is_up):
        for node, peer in ((one, other), (other, one)):
            (self.cut.discard if is_up else self.cut.add)((node, peer))
        for node, peer in ((one, other), (other, one)):
            self.hosts[node].set_time(self.now_ns, self.wall_ms)
            peers = self.hosts[node].peers
            peers.link_up(peer) if is_up else peers.link_down(peer, refused=False)
        self.turn(one)
        self.turn(other)

    def restart(self, node):
        self.start(node)
        for other in self.hosts.values():
            other.peers.announced_incarnations[node] = self.hosts[node].incarnation
        for each in self.hosts:
            self.turn(each)


def subscriber(cluster, node, command="SUBSCRIBE news"):
    client = TextClient(cluster, node)
    client.send(command)
    assert client.replies()
    return client


def texts(client):
    return [each[-1] for each in client.replies()]


def publish_ms(cluster, node, *commands):
    """Return how long the last of these commands waits for its reply."""
    client, began_ns = TextClient(cluster, node), cluster.now_ns
    client.send(*commands)
    replies = client.replies()
    while len(replies) < len(commands):
        assert cluster.now_ns - began_ns < 3e9
        cluster.run(10)
        replies += client.replies()
    assert not any(isinstance(each, Exception) for each in replies)
    return (cluster.now_ns - began_ns) // 1_000_000
