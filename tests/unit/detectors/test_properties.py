"""Property tests of the failure detectors: convergence, bounds, encoding and robustness to any message."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.detectors import (
    CODEC,
    PLAIN_SWIM,
    Detector,
    HeartbeatDetector,
    PhiDetector,
    Status,
    Swim,
    SwimOptions,
    Update,
)
from comity.detectors.dissemination import UpdateBuffer, encoded_size, times_to_send
from comity.detectors.membership import overrides
from comity.detectors.messages import Ack, Heartbeat, Message, Nack, Ping, PingRequest
from comity.detectors.suspicion import timeout
from comity.replica import SeededRng

nodes = st.integers(1, 6)
updates = st.builds(Update, nodes, st.sampled_from([0, 1, 2]), st.integers(0, 3), nodes)
carried = st.lists(updates, max_size=4).map(tuple)
numbers = st.integers(0, 5)
messages = st.one_of(
    st.builds(Ping, numbers, carried),
    st.builds(Ack, numbers, carried),
    st.builds(Nack, numbers, carried),
    st.builds(PingRequest, numbers, nodes, st.booleans(), carried),
    st.builds(Heartbeat, numbers, numbers),
)


@pytest.mark.slow
@given(st.lists(updates, max_size=12), st.randoms(use_true_random=False))
def test_membership_converges_regardless_of_update_order(gossip: list[Update], order: object) -> None:
    tables = []
    shuffled = list(gossip)
    order.shuffle(shuffled)  # type: ignore[attr-defined]
    for each in (gossip, shuffled):
        swim = Swim(1, range(1, 7), SeededRng(1, "node 1"))
        swim.start(0)
        for update in each:
            if update.node != 1:
                swim.receive(0, 2, Ping(1, (update,)))
                swim.check()
        tables.append({node: (row.incarnation, row.status) for node, row in swim.table.rows.items()})
    assert tables[0] == tables[1]


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 5)), min_size=3, max_size=3))
def test_overriding_is_a_strict_total_order(gossip: list[tuple[int, int]]) -> None:
    (a, i), (b, j), (c, k) = gossip
    assert not overrides(a, i, a, i)
    assert overrides(a, i, b, j) + overrides(b, j, a, i) == ((a, i) != (b, j))
    if overrides(a, i, b, j) and overrides(b, j, c, k):
        assert overrides(a, i, c, k)


@pytest.mark.slow
@given(st.integers(1, 10**12), st.integers(1, 10), st.integers(0, 10), st.integers(0, 10))
def test_a_suspicion_timeout_lies_between_its_bounds_and_falls_with_confirmations(
    min_ns: int, factor: int, confirmations: int, wanted: int
) -> None:
    max_ns = min_ns * factor
    now, one_more = (timeout(min_ns, max_ns, count, wanted) for count in (confirmations, confirmations + 1))
    assert min_ns <= one_more <= now <= max_ns


@pytest.mark.slow
@given(st.lists(updates, max_size=40), st.integers(64, 200), st.integers(1, 6))
def test_piggyback_respects_size_limit_and_retransmit_count(
    gossip: list[Update], max_bytes: int, times: int
) -> None:
    buffer = UpdateBuffer(max_bytes)
    for update in gossip:
        buffer.add(update)
    buffered = buffer.updates()
    sent: list[Update] = []
    for _ in range(1000):
        picked = buffer.pick((), times)
        assert sum(map(encoded_size, picked)) <= max_bytes
        if not picked:
            break
        sent += picked
    assert len(buffer) == 0
    assert sorted(sent, key=repr) == sorted([update for update in buffered for _ in range(times)], key=repr)


def test_retransmit_count_is_lambda_log_n() -> None:
    assert [times_to_send(3, members) for members in (1, 3, 10, 100, 1000)] == [3, 5, 8, 14, 21]


@pytest.mark.slow
@given(messages)
def test_messages_round_trip(message: Message) -> None:
    assert CODEC.decode(CODEC.encode(message)) == message


@pytest.mark.parametrize(
    "bad",
    [
        [2, -1],
        [2, 1, [[0, 0, 0, 1]]],
        [2, 1, [[1, 3, 0, 1]]],
        [2, 1, [[1, 0, 2**63, 1]]],
        [2, 1, [[1, 0, 0, 1]] * 1025],
        [9, 1],
        "ping",
    ],
)
def test_malformed_messages_are_rejected(bad: object) -> None:
    with pytest.raises(msgspec.DecodeError):
        CODEC.decode(msgspec.msgpack.encode(bad))


def make_detector(kind: str) -> Detector:
    members, stream = (1, 2, 3, 4), SeededRng(7, "node 1")
    if kind == "heartbeat":
        return HeartbeatDetector(1, members, stream)
    if kind == "phi":
        return PhiDetector(1, members, stream)
    return Swim(1, members, stream, OPTIONS[kind])


OPTIONS = {"plain": PLAIN_SWIM, "lifeguard": SwimOptions(), "open": SwimOptions(open_group=True)}

inputs = st.lists(
    st.tuples(
        st.integers(0, 3_000_000_000),
        st.one_of(
            st.tuples(st.just("receive"), st.integers(1, 8), messages),
            st.tuples(st.just("wake"), st.just(0), st.none()),
            st.tuples(st.just("heard"), nodes, st.none()),
            st.tuples(st.just("view"), st.just(0), st.sets(nodes)),
        ),
    ),
    max_size=40,
)


@pytest.mark.slow
@settings(max_examples=150)
@given(inputs, st.sampled_from(["heartbeat", "phi", "plain", "lifeguard", "open"]))
def test_detector_keeps_invariants_and_is_deterministic_on_arbitrary_input(
    calls: list[tuple[int, tuple[str, int, object]]], kind: str
) -> None:
    traces = []
    for _ in range(2):
        detector = make_detector(kind)
        detector.start(0)
        now_ns = 0
        trace = []
        for gap_ns, (event, node, payload) in calls:
            now_ns += gap_ns
            if event == "receive":
                detector.receive(now_ns, node, payload)
            elif event == "wake":
                detector.on_timer(now_ns)
            elif event == "heard":
                detector.on_contact(now_ns, node)
            else:
                assert isinstance(payload, set)
                detector.set_members(now_ns, sorted(payload))
            detector.check()
            trace.append((detector.drain(now_ns), detector.deadline_ns, detector.suspects(now_ns)))
            for member in detector.members:
                level = detector.level(now_ns, member)
                assert 0 <= level <= 2
                if event == "wake":
                    assert int(level) == detector.state(member)
        msgspec.json.encode(detector.status())
        traces.append(trace)
    assert traces[0] == traces[1]


def test_the_states_are_ordered() -> None:
    assert Status.ALIVE < Status.SUSPECT < Status.DEAD
