"""An in-memory cluster with job queues, in which messages can be kept back."""

from itertools import permutations

import msgspec
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster

from comity.node.runtime.config import NodeLimits
from comity.units import MILLISECOND_NS

DEADLINE_MS, LIMIT_MS = 1000, 4000
MEMBER, GATEWAY = 2, 4


class Queues(Cluster):
    """Four nodes, of which three store the keyspace `q`. `withholds` selects messages to keep back."""

    def __init__(self, shards=1, replication="raft", deadline_ms=DEADLINE_MS):
        self.withholds, self.withheld = lambda *_: False, []
        super().__init__(4, bounds=NodeLimits(request_deadline_ns=deadline_ms * MILLISECOND_NS))
        self.elect()
        self.run(100)
        self.admin = Client(self)
        create = f"KEYSPACE CREATE q REPLICATION {replication} SHARDS {shards} REPLICAS 3 NODES 1,2,3"
        assert self.admin(create) == OK
        self.run(1000)
        self.keys = {"a": "q:a", "b": "q:b", "c": "q:c"}
        if shards > 1:
            by_group = {self.group(f"q:{at}"): f"q:{at}" for at in range(50)}
            self.keys = dict(zip("abc", by_group.values(), strict=False))

    def configured(self, config):
        return msgspec.structs.replace(config, outage_limit_ns=LIMIT_MS * MILLISECOND_NS)

    def group(self, key):
        return self.hosts[1].router.tables[0].route_key(key.encode())

    def turned(self, node, turn):
        frames = []
        for peer, envelopes in turn.frames:
            kept = [each for each in envelopes if self.withholds(node, peer, *each)]
            self.withheld += [(node, peer, each) for each in kept]
            frames.append((peer, [each for each in envelopes if each not in kept]))
        turn.frames = frames

    def release(self):
        withheld, self.withholds, self.withheld = self.withheld, lambda *_: False, []
        for node, peer, envelope in withheld:
            self.hosts[peer].set_time(self.now_ns, self.wall_ms)
            self.hosts[peer].peer_input.on_frame(node, [envelope])
            self.turn(peer)

    def write(self, text):
        return self.admin.pipeline(*text.format(**self.keys).split(";"))

    def worker(self, node, text):
        client = Client(self, node)
        client.send(text.format(**self.keys))
        return client

    def applied(self):
        return [self.group(key).machine.applied for key in self.keys.values()]

    def lose_majority(self):
        self.cut = set(permutations((1, 2, 3), 2))
