"""What the clocks, quorums, partitioners, detectors and balancers have in common."""

import copy
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from comity import blocks as b

PARTS = [
    b.LamportClock("a"),
    b.HybridClock("a"),
    b.VectorClock("a"),
    b.VectorTime({"a": 1, 2: 3}),
    b.QuorumSystem(["a", 2]),
    b.Quorums(3, 1, 1),
    b.ConsistentHashPartitioner(["a"]),
    b.RangePartitioner(["a"], []),
    b.HashPartitioner(["a"]).add_node("b"),
    b.FailureDetector(timeout=5),
    b.HeartbeatDetector("a", ["b"], clock=float),
    b.PhiAccrualDetector("a", ["b"], clock=float),
    b.SwimDetector("a", ["b"], clock=float),
    b.LoadBalancer(["a", "b"]),
    b.RoundRobinLB(["a", "b"]),
]
WRONG_CALLS = {
    "node_id must be a string or an integer": lambda: b.VectorClock([1, 2]),
    "omit num_nodes": lambda: b.VectorClock(3, 3),
    "node 2 is not one": lambda: b.VectorClock(0, 2).update([0, 0, 1]),
    "decoded JSON": lambda: b.VectorClock("a").update('{"b": 1}'),
    "count of node b": lambda: b.VectorTime({"b": -1}),
    "two counts": lambda: b.VectorTime({1: 1, "1": 2}),
    "received_time must be an integer": lambda: b.HybridClock().update(1.7e9),
    "or a stamp": lambda: b.LamportClock().update("soon"),
    "needs a node ID": lambda: b.LamportClock().stamp(),
    "seconds since 1970": lambda: b.HybridClock(clock=lambda: 1.7e18),
    "clock must be a function": lambda: b.FailureDetector(5, clock=12.5),
    "timeout_s must be a number": lambda: b.FailureDetector(True),
    "members must be a collection": lambda: b.SwimDetector("a", "abc"),
    "dead must be a number": lambda: b.PhiAccrualDetector(1, [2], dead="8"),
    "r must be from 1 to 3": lambda: b.Quorums(3, 9, 9),
    "n_replicas must be from 1": lambda: b.QuorumSystem([]),
    "distinct IDs": lambda: b.QuorumSystem([1, "1"]),
    "responses must be a collection": lambda: b.QuorumSystem(3).has_read_quorum(2),
    "node ID in responses": lambda: b.QuorumSystem(3).has_read_quorum([True, True]),
    "only 1 replicas": lambda: b.QuorumSystem(1).has_read_quorum([1, 2]),
    "IDs of replicas": lambda: b.QuorumSystem(["a"]).has_write_quorum(["ok"]),
    "only node": lambda: b.HashPartitioner(["a"]).remove_node("a"),
    "not one of the nodes": lambda: b.HashPartitioner(["a"]).remove_node("b"),
    "has no ranges": lambda: b.ConsistentHashPartitioner(["a"]).add_node("b").ranges(),
    "servers must be a collection": lambda: b.RoundRobinLB("abc"),
    "servers must not be empty": lambda: b.RoundRobinLB([]),
    "second algorithm": lambda: b.LoadBalancer("a", "b"),
    "listed twice": lambda: b.RoundRobinLB(["a", "a"]),
    "weight must be an integer": lambda: b.RoundRobinLB(["a"], weights=[0.5]),
    "but 2 weights": lambda: b.RoundRobinLB(["a"], weights=[1, 2]),
    "pass name=": lambda: b.LoadBalancer([object()], "consistent-hashing"),
    "ignores reported load": lambda: b.LoadBalancer(["a"]).report_load("a", 1),
    "load must be a finite": lambda: b.LoadBalancer(["a"], "resource-based").report_load("a", float("nan")),
    "observed_latency": lambda: b.Server("a", observed_latency=float("nan")),
}


@pytest.mark.parametrize("message", WRONG_CALLS)
def test_wrong_argument_is_explained(message):
    with pytest.raises((TypeError, ValueError), match=message):
        WRONG_CALLS[message]()


@pytest.mark.parametrize("part", PARTS, ids=lambda part: type(part).__name__)
def test_part_can_be_shown_copied_and_pickled(part):
    assert " at 0x" not in repr(part)
    assert repr(copy.deepcopy(part)) == repr(pickle.loads(pickle.dumps(part))) == repr(part)


@pytest.mark.parametrize("result", b.Status, ids=lambda result: result.name)
def test_status_has_no_truth_value(result):
    with pytest.raises(TypeError, match="neither true nor false"):
        bool(result)


@pytest.fixture
def threads():
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    with ThreadPoolExecutor(4) as pool:
        yield pool
    sys.setswitchinterval(interval)


@pytest.mark.parametrize("kind", [b.LamportClock, b.HybridClock, b.VectorClock])
def test_threads_never_get_the_same_time(kind, threads):
    clock = kind("a")
    batches = threads.map(lambda _: [clock.increment() for _ in range(300)], range(4))
    assert len({time for batch in batches for time in batch}) == 1200


def test_threads_lose_no_change_of_nodes(threads):
    partitioner = b.HashPartitioner(["first"])
    list(threads.map(partitioner.add_node, range(100)))
    assert len(partitioner.nodes) == 101


@pytest.mark.slow
def test_small_parts_load_no_server():
    program = (
        "import sys\n"
        "from comity.blocks import balancers, clocks, detectors, partitioners, quorums\n"
        "assert not {'comity.server', 'comity.node', 'comity.simulator'} & {*sys.modules}"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("kind", "arguments", "name"),
    [
        (b.LoadBalancer, (), "servers"),
        (b.ConsistentHashPartitioner, (["a"],), "nodes"),
        (b.HashPartitioner, (["a"],), "nodes"),
        (b.RangePartitioner, (["a"], []), "boundaries"),
        (b.HeartbeatDetector, (1, [2]), "members"),
        (b.SwimDetector, (1, [2]), "members"),
        (b.ORSet, (1,), "node"),
        (b.PNCounter, (1,), "node"),
    ],
)
def test_subclass_of_a_released_class_keeps_an_attribute_of_its_own(kind, arguments, name):
    part, own = kind(*arguments), type(kind.__name__, (kind,), {"__module__": __name__})(*arguments)
    assert getattr(own, name) == getattr(part, name)
    setattr(own, name, None)
    assert (getattr(own, name), repr(own)) == (None, repr(part))
    with pytest.raises(AttributeError):
        setattr(part, name, None)
