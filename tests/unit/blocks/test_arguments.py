"""A bad argument raises an error that names it."""

import pytest

from comity.blocks.balancers import LoadBalancer, Server
from comity.blocks.cluster import SimulatedCluster
from comity.blocks.crdts import ORSet, PNCounter
from comity.blocks.detectors import HeartbeatDetector, PhiAccrualDetector, SwimDetector
from comity.blocks.partitioners import ConsistentHashPartitioner, HashPartitioner, RangePartitioner
from comity.blocks.quorums import explain, quorums
from comity.blocks.tokens import TokenSigner

CALLS = {
    "one of round-robin": lambda: LoadBalancer("random"),
    "must not be empty": lambda: LoadBalancer().choose([]),
    "Server objects": lambda: LoadBalancer().choose(["a"]),
    "in_flight": lambda: LoadBalancer().choose([Server("a", -1)]),
    "needs the key": lambda: LoadBalancer("consistent-hashing").choose([Server("a")]),
    "nodes must be from 1": lambda: SimulatedCluster(0),
    "node must be an integer": lambda: SimulatedCluster(1).execute("GET", "key"),
    "node must be from 1 to 1": lambda: SimulatedCluster(1).crash(2),
    "each side": lambda: SimulatedCluster(1).partition(1),
    "a counter into a set": lambda: ORSet(1).merge(PNCounter(2).state()),
    "state is malformed": lambda: ORSet(1).merge(b"junk"),
    "takes the bytes": lambda: ORSet(1).merge({"a"}),
    "element must be a JSON value": lambda: ORSet(1).add(b"a"),
    "amount must be an integer": lambda: PNCounter(1).increment(0.5),
    "twice interval_s": lambda: HeartbeatDetector(1, [2], timeout_s=1),
    "interval_s must be from": lambda: PhiAccrualDetector(1, [2], interval_s=float("nan")),
    "member must be a string or an integer": lambda: SwimDetector(1, [2.5]),
    "message is malformed": lambda: SwimDetector(1, [2]).receive(2, b"junk"),
    "number of nodes": lambda: HashPartitioner([]),
    "single string": lambda: HashPartitioner("abc"),
    "order of a set": lambda: HashPartitioner({"a", "b"}),
    "result of quorums": lambda: explain(3),
    "distinct": lambda: ConsistentHashPartitioner(["a", "a"]),
    "count must be": lambda: ConsistentHashPartitioner(["a"]).replicas("key", 2),
    "number of boundaries": lambda: RangePartitioner(["a", "b"], []),
    "ascending": lambda: RangePartitioner(["a", "b", "c"], ["p", "h"]),
    "r must be from 1 to 3": lambda: quorums(3, r=4),
    "w must be from 1 to 3": lambda: quorums(3, w=0),
    "at least 32 bytes": lambda: TokenSigner("short"),
    "length of user": lambda: TokenSigner("k" * 32).issue("u" * 513),
    "lifetime_s": lambda: TokenSigner("k" * 32).issue("ada", -1),
}


@pytest.mark.parametrize("message", CALLS)
def test_bad_argument_is_explained(message):
    with pytest.raises((TypeError, ValueError), match=message):
        CALLS[message]()
