"""What people naturally pass works, or is rejected at once."""

import json
import math
import pickle
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import UUID

import pytest

import comity
from comity import blocks as b
from comity.blocks import ConsistentHashPartitioner as Consistent
from comity.server.embedded.peers import peer_settings

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

ID = UUID("0af76519-16cd-43dd-8448-eb211c80319c")
ADDRESS = ("one", 7001)
PARENT = f"00-{ID.hex}-b7ad6b7169203331-01"
NODES = list("abcdefgh")
KEYS = [f"user:{number}" for number in range(40)]
AUTH = b.AuthService("k" * 32, clock=float)
GROUP_DETECTORS = (b.HeartbeatDetector, b.PhiAccrualDetector, b.SwimDetector)


def sent(message):
    return json.loads(json.dumps(message))


def owners(partitioner):
    return [partitioner.nodes.index(partitioner.owner(key)) for key in KEYS]


def decide(node):
    proposer, acceptor = b.PaxosProposer(node, [node]), b.PaxosAcceptor(node, state=None, save=None)
    proposer.receive(sent(acceptor.receive(sent(proposer.prepare()))))
    restarted = b.PaxosAcceptor(node, state=sent(acceptor.state()), save=None)
    return b.PaxosLearner([node]).receive(sent(restarted.receive(sent(proposer.accept("v")))))


def suspicion(node="a", **options):
    detector = b.FailureDetector(clock=iter([0, 1]).__next__, **options)
    detector.receive_heartbeat(node)
    return detector.members == (node,), detector.suspicion(node)


def polls(kind, node="b", **options):
    """For each second, the messages to a silent node and its status."""
    now, seen = [0], []
    detector = kind("a", [node], clock=lambda: now[0], **options)
    for now[0] in range(12):
        seen.append(([member == node for member, _ in detector.poll()], detector.status(node)))
    return seen


def merged(node):
    replica, other = b.EventualStore(node), b.ORMap("other")
    replica["key"] = 1
    other.merge(replica.state())
    return str(replica.node), other.value


def reuses(max_age_s):
    now, seen = [0], []
    pool = b.ConnectionPool(lambda: [now[0]], max_age_s=max_age_s, clock=lambda: now[0])
    for now[0] in range(6):
        with pool.connection() as connection:
            seen += connection
    return seen


def elapsed(duration):
    cluster = b.SimulatedCluster(1)
    cluster.run(duration)
    with pytest.raises(TimeoutError):
        cluster.run_until(bool, duration)
    return cluster.now_s


TAKES_NODE = {
    "Lamport clock": lambda x: b.LamportClock(x).stamp(),
    "hybrid clock": lambda x: b.HybridClock(x, clock=float).stamp(),
    "vector clock": lambda x: b.VectorClock("a").update(sent(b.VectorClock(x).increment()))[x],
    "vector time": lambda x: (b.VectorTime({x: 2}), x in b.VectorTime({x: 2})),
    "quorum system": lambda x: b.QuorumSystem([x, "a", "b"]).has_write_quorum([x, "a"]),
    "quorums": lambda x: b.Quorums(3, 1, 1).has_read_quorum({x: "value"}),
    "consistent": lambda x: owners(Consistent([x, "a"], weights={x: 2})),
    "hash": lambda x: owners(b.HashPartitioner(["a"]).add_node(x).after),
    "range": lambda x: b.RangePartitioner(["a", x], ["m"]).remove_node(x).ranges()[0].source == x,
    "failure detector": suspicion,
    **{kind.__name__: lambda x, kind=kind: polls(kind, x) for kind in GROUP_DETECTORS},
    "paxos": decide,
    "crdt": merged,
}
TAKES_KEY = {
    "replicas": lambda x: Consistent(NODES).replicas(x, 8),
    "owner": lambda x: b.HashPartitioner(range(100)).owner(x),
    "moves": lambda x: [move.key == x for move in b.HashPartitioner(NODES).add_node("z").moves([x])],
    "next_server": lambda x: b.LoadBalancer(NODES, "consistent-hashing").next_server(x),
    "choose": lambda x: b.LoadBalancer("consistent-hashing").choose([*map(b.Server, NODES)], x),
    "user": lambda x: AUTH.verify(AUTH.issue_token(x)).user,
}
TAKES_DURATION = {
    "lifetime": lambda x: AUTH.verify(AUTH.issue_token("ada", x)).expires_s,
    "drift": lambda x: b.HybridClock(max_drift_s=x, clock=float).update(2_000_000_000),
    "timeout": lambda x: (suspicion(timeout=x), suspicion(timeout_s=x)),
    "heartbeat timeout": lambda x: polls(b.HeartbeatDetector, timeout_s=x),
    **{kind.__name__: lambda x, kind=kind: polls(kind, interval_s=x) for kind in GROUP_DETECTORS},
    "age": reuses,
    "pool": lambda x: b.ConnectionPool(list, timeout_s=x).get_connection(x),
    "async pool": lambda x: b.AsyncConnectionPool(list, timeout_s=x, max_age_s=x).gauges,
    "fetch": lambda x: b.Trace().fetch(x),
}
TAKES_COLLECTION = {
    "consistent": lambda x: Consistent(x).nodes,
    "hash": lambda x: b.HashPartitioner(x).nodes,
    "range": lambda x: b.RangePartitioner(x, ["m"]).nodes,
    "boundaries": lambda x: b.RangePartitioner([1, 2, 3], x).boundaries,
    "moves": lambda x: b.RangePartitioner([1], []).add_node(2, "a").moves(x),
    "replicas": b.QuorumSystem,
    "responses": b.QuorumSystem(["a", "b", "c"]).has_write_quorum,
    "members": lambda x: b.SwimDetector("a", x).members,
    "acceptors": lambda x: b.PaxosLearner(x).decided,
    "servers": lambda x: b.LoadBalancer(x).servers,
    "round robin": lambda x: b.RoundRobinLB(x).servers,
}
KINDS = {
    # The calls, each natural value with its plain equivalent, and the values that are rejected.
    "node": (
        TAKES_NODE,
        [(42, "42"), (ID, str(ID)), (ADDRESS, "one:7001"), (("::1", 1), "[::1]:1")],
        [b"a", True, math.nan, Path("a"), ("a", True), ("a", 1, 2), ("a", 70000)],
    ),
    "key": (TAKES_KEY, [(42, "42"), (0, "0"), (ID, str(ID))], [True, math.nan, Path("a"), ADDRESS, None]),
    "duration": (TAKES_DURATION, [(timedelta(seconds=2.25), 2.25)], [math.nan, "3", True, timedelta(-1)]),
    "collection": (
        TAKES_COLLECTION,
        [({"a": "x", "b": "y"}.keys(), ["a", "b"])],
        ["ab", b"ab", Path("a"), ID],
    ),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("kind", "name"), [(kind, name) for kind in KINDS for name in KINDS[kind][0]])
def test_argument_works_like_its_plain_form_or_is_rejected(kind, name):
    calls, equivalents, rejected = KINDS[kind]
    for natural, plain in equivalents:
        assert calls[name](natural) == calls[name](plain)
    for value in rejected:
        with pytest.raises((TypeError, ValueError), match=r"must be|needs the key"):
            calls[name](value)


@pytest.mark.parametrize("name", TAKES_COLLECTION)
def test_generator_works_like_a_list(name):
    assert TAKES_COLLECTION[name](each for each in "ab") == TAKES_COLLECTION[name](["a", "b"])


@pytest.mark.parametrize("name", sorted(TAKES_COLLECTION.keys() - {"boundaries", "moves", "responses"}))
def test_single_address_in_place_of_a_collection_is_rejected(name):
    with pytest.raises(TypeError, match="for one address"):
        TAKES_COLLECTION[name](ADDRESS)


@pytest.mark.parametrize("name", ["consistent", "hash", "range"])
def test_partitioner_rejects_weights_in_place_of_ports(name):
    with pytest.raises(TypeError, match="a port or a weight"):
        TAKES_COLLECTION[name](iter(WEIGHTS.items()))


@pytest.mark.slow
def test_simulated_cluster_takes_a_timedelta():
    assert elapsed(timedelta(milliseconds=20)) == elapsed(0.02)


def client_setting(name, **given):
    return comity.Client(**given).connection_pool.connection_kwargs[name]


NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)
WORKS = {
    "trace ID": (lambda: b.Trace.from_headers(b.Trace(ID).headers()).trace_id, ID.hex),
    "datetimes": (lambda: b.Trace().add_span("a", NOON, NOON + timedelta(seconds=2)).duration_s, 2),
    "span as dict": (
        lambda: "{operation} {start} {end} {duration} {error}".format_map(b.Trace().add_span("a", 1, 3)),
        "a 1 3 2 None",
    ),
    "numeric ranges": (
        lambda: list(map(b.RangePartitioner([1, 2, 3], [0, 20]).owner, [-1, 0, 3, 20, 100, ID.int])),
        [1, 2, 2, 3, 3, 3],
    ),
    "numeric split": (lambda: b.RangePartitioner([1, 2], [100]).add_node(3, 9).ranges(), [(9, 100, 1, 3)]),
    "UUID ranges": (lambda: list(map(b.RangePartitioner([1, 2], [ID]).owner, [UUID(int=1), ID])), [1, 2]),
    "weights from the nodes": (
        lambda: repr(Consistent(WEIGHTS, weights=WEIGHTS.values())),
        "ConsistentHashPartitioner(['a', 'b'], weights=[9, 1])",
    ),
    "weights from the servers": (lambda: b.RoundRobinLB(WEIGHTS, weights=dict(WEIGHTS)).next_server(), "a"),
    "one low port": (lambda: b.RoundRobinLB([("a", 25), ("b", 25)]).next_server(), ("a", 25)),
    "generated servers": (lambda: b.LoadBalancer().choose(map(b.Server, "a")).name, "a"),
    "token in bytes": (lambda: AUTH.validate_token(AUTH.issue("ada").encode()), True),
    **{
        name: (lambda headers=headers: b.Trace.from_headers(headers).trace_id, ID.hex)
        for name, headers in {
            "WSGI environ": {"HTTP_TRACEPARENT": PARENT, "wsgi.version": (1, 0)},
            "lists of values": {"traceparent": [PARENT], "headers": [1]},
            "ASGI scope": {"type": "http", "headers": [(b"traceparent", PARENT.encode())]},
        }.items()
    },
    "socket path": (lambda: client_setting("path", unix_socket_path=Path("a.sock")), "a.sock"),
    "client name": (lambda: client_setting("client_name", client_name=ID), str(ID)),
    "peers": (
        lambda: peer_settings(iter([ADDRESS, ("::1", 2)]), {"node": 1})["members"],
        "1=one:7001/,2=[::1]:2/",
    ),
}
REJECTED = {
    "cannot be compared with the boundary 'm'": lambda: b.RangePartitioner([1, 2], ["m"]).owner(42),
    "cannot be compared with the boundary 5": lambda: b.RangePartitioner([1, 2], [5]).add_node(3, "m"),
    "ID or its reply": lambda: b.QuorumSystem(3).has_write_quorum([("a", 200), ("b", 500)]),
    "above 0": lambda: Consistent(["a"], weights=[0]),
    "finite": lambda: Consistent(["a"], weights={"a": math.nan}),
    "not one of the nodes": lambda: Consistent(["a"], weights={"b": 2}),
    "but 2 weights": lambda: Consistent(["a"], weights=[1, 2]),
    "key must be a string or an integer": lambda: b.ORMap(1).set(ID, 1),
    "JSON value": lambda: b.ORSet(1).add(ID),
    "key must be a string, not PosixPath": lambda: b.TokenSigner(Path("key")),
    "not iterable": lambda: list(b.Trace().add_span("a", 1, 2)),
    "bytes": lambda: b.FileDecisionLog(b"log"),
}
WEIGHTS = {"a": 9, "b": 1}
AMBIGUOUS = [
    ("weights=", lambda: Consistent(WEIGHTS)),
    ("weights=", lambda: b.HashPartitioner(WEIGHTS)),
    ("weights=", lambda: b.RangePartitioner(WEIGHTS, ["m"])),
    ("or a weight", lambda: b.QuorumSystem([("a", 2), ("b", 1)])),
    ("or a weight", lambda: b.PaxosLearner(iter(WEIGHTS.items()))),
    ("or a weight", lambda: b.RoundRobinLB([("a", 1), ("b", 9)])),
    ("or a weight", lambda: b.LoadBalancer(iter(WEIGHTS.items()))),
    ("each character", lambda: b.ORSet(1).__iand__("ab")),
    ("each character", lambda: b.ORSet(1).__ixor__("ab")),
    ("each character", lambda: b.ORSet(1).__ior__("ab")),
    ("each character", lambda: b.ORSet(1).__isub__("ab")),
    ("values in boundaries", lambda: b.RangePartitioner(["a", "b"], {"b": "m"})),
    ("count equally", lambda: b.QuorumSystem(WEIGHTS)),
    ("count equally", lambda: b.PaxosLearner(WEIGHTS)),
    ("takes their place", lambda: b.RoundRobinLB(WEIGHTS, weights=[0, 1])),
    ("no order", lambda: b.RoundRobinLB({1, 2}, weights=[0, 1])),
    ("uses no key", lambda: b.RoundRobinLB(NODES).next_server("key")),
    ("uses no name", lambda: b.LoadBalancer[str](["a"], name=str)),
    ("return seconds", lambda: b.FailureDetector(clock=datetime.utcnow)),
    ("return seconds", lambda: b.FailureDetector(clock=time.monotonic_ns)),
    ("return seconds", lambda: b.AuthService(clock=datetime.now)),
    ("return seconds", lambda: b.ConnectionPool(list, clock=time.time_ns)),
    ("count equally", lambda: comity.Client(nodes=WEIGHTS)),
    ("call_s is NaN", lambda: comity.Client(call_s=math.nan)),
    ("socket_timeout is NaN", lambda: comity.Client(socket_timeout=math.nan)),
    ("is a size", lambda: comity.Client(near_cache=True)),
    ("zone='1'", lambda: comity.Client(zone=1)),
]


@pytest.mark.parametrize("name", WORKS)
def test_natural_argument_works(name):
    call, expected = WORKS[name]
    assert call() == expected


@pytest.mark.parametrize("message", REJECTED)
def test_argument_that_cannot_work_is_rejected(message):
    with pytest.raises((TypeError, ValueError), match=message):
        REJECTED[message]()


@pytest.mark.parametrize(("message", "call"), AMBIGUOUS, ids=[row[0] for row in AMBIGUOUS])
def test_argument_that_would_be_ignored_or_misread_is_rejected(message, call):
    with pytest.raises((TypeError, ValueError), match=message):
        call()


def test_shares_follow_weights_and_a_change_moves_only_that_nodes_keys():
    weights, keys = {"a": 0.5, "b": 1, "c": 2.5}, range(600)
    partitioner = Consistent(weights, weights=weights)
    assert Counter(map(partitioner.owner, keys)) == pytest.approx({"a": 75, "b": 150, "c": 375}, abs=30)
    assert {move.target for move in partitioner.add_node("d", weight=4).moves(KEYS)} == {"d"}
    assert {move.source for move in partitioner.remove_node("c").moves(KEYS)} == {"c"}
    with pytest.raises(ValueError, match="weight"):
        partitioner.add_node("e", weight=-1)
    partitioner.add_node("c")
    assert repr(partitioner) == "ConsistentHashPartitioner(['a', 'b', 'd', 'c'], weights=[0.5, 1, 4, 1])"
    rebuilt = pickle.loads(pickle.dumps(Consistent(list("dcba"), weights={"a": 0.5, "d": 4})))
    assert b.Rebalance(partitioner, rebuilt).moves(KEYS) == []


def test_equal_weights_change_no_replicas_and_weighted_owners_are_fixed():
    plain, weighted = Consistent(NODES), Consistent(NODES, weights=[3] * 8)
    assert [plain.replicas(key, 8) for key in KEYS] == [weighted.replicas(key, 8) for key in KEYS]
    assert (
        "".join(map(Consistent(NODES, weights=range(1, 9)).owner, KEYS))
        == "dddfheefhffhfdfhhfhhfehghcgcafgechfeghfh"
    )


@pytest.mark.parametrize(
    ("path", "settings", "message"),
    [
        (b"data", {}, "a string or a Path"),
        (None, {}, "engine='memory'"),
        (":memory:", {}, "engine='memory'"),
        ("redis://one", {}, "comity.connect"),
        ("one", {"data": Path("two")}, "two directories"),
        (Path("data"), {"redis": ("127.0.0.1", 1)}, "remove redis"),
    ],
)
def test_open_rejects_what_it_would_ignore_and_creates_nothing(
    tmp_path, monkeypatch, path, settings, message
):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=message):
        comity.open(path, **settings).close()
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_open_takes_a_path_and_a_timedelta(tmp_path):
    with comity.open(tmp_path / "data", stop_timeout_s=timedelta(seconds=9)) as store:
        assert store.node.settings.stop_timeout_s == 9
