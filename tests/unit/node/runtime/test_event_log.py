"""The event log orders events of all nodes causally, despite clock skew."""

import json
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.node.runtime.event_log import EVENT_BUFFER_SIZE, MAX_CHARACTERS, PEER_CLOCK_AHEAD, EventRecorder
from comity.node.runtime.messages.core import KIND_TIME, EventTime, decode, encode
from comity.node.runtime.turn import Envelope

SECOND_MS = 1000


def node(number: int, wall_ms: int) -> tuple[EventRecorder, Any]:
    clocks = SimpleNamespace(now_ns=0, wall_ms=wall_ms)
    return EventRecorder(number, clocks, lambda event, **fields: None), clocks


def send(sender: EventRecorder, receiver: EventRecorder) -> None:
    """Deliver one frame, with the event timestamp that is piggybacked on it."""
    frames: dict[int, list[Envelope]] = {receiver.node: [(0, 0, b"anything")]}
    if sender.unannounced:
        sender.announce_time(frames, [receiver.node])
    for _, kind, body in frames[receiver.node]:
        if kind == KIND_TIME:
            receiver.on_time(sender.node, 0, decode(EventTime, body))


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("nms"), st.integers(0, 2), st.integers(0, 2)), max_size=40))
def test_effect_has_a_later_timestamp_than_its_cause_despite_clock_skew(steps: Any) -> None:
    nodes = [node(1, 10_000), node(2, 7_000), node(3, 13_000)]
    causes: list[set[tuple[int, int]]] = [set(), set(), set()]
    seen: dict[tuple[int, int], set[tuple[int, int]]] = {}
    for what, one, other in steps:
        events, clocks = nodes[one]
        if what == "n":
            clocks.now_ns += 20 * 10**9  # Stay below the rate limit for one kind of event.
            events.record("something")
            name = (events.recent[-1].at, one)
            seen[name] = set(causes[one])
            causes[one].add(name)
        elif one != other:
            send(events, nodes[other][0])
            causes[other] |= causes[one]
    assert all(cause[0] < name[0] for name, before in seen.items() for cause in before)


def test_timestamp_far_in_the_future_is_reported_and_not_adopted() -> None:
    (right, _), (wrong, _) = node(1, 10_000), node(2, 10_000 + 61 * SECOND_MS)
    wrong.record("something")
    send(wrong, right)
    assert [event.name for event in right.recent] == [PEER_CLOCK_AHEAD]
    assert right.recent[0].fields == {"peer": 2, "ahead_s": 60}
    assert right.newest_time // 1_000_000 <= 10_000


def test_timestamp_is_sent_once_to_each_peer() -> None:
    events, _ = node(1, 10_000)
    events.record("something")
    first: dict[int, list[Envelope]] = {2: [(0, 0, b"")]}
    events.announce_time(first, [2, 3])
    assert [kind for _, kind, _ in first[2]] == [KIND_TIME, 0]
    assert events.unannounced
    second: dict[int, list[Envelope]] = {2: [(0, 0, b"")], 3: [(0, 0, b"")]}
    events.announce_time(second, [2, 3])
    assert [len(envelopes) for envelopes in second.values()] == [1, 2]
    assert not events.unannounced


def test_event_count_and_field_size_are_bounded() -> None:
    events, clocks = node(1, 10_000)
    for number in range(EVENT_BUFFER_SIZE + 50):
        clocks.now_ns += 10**9
        events.record(
            "something",
            number=number,
            huge=1 << 200,
            open=True,
            phi=float("inf"),
            name="\udcff",
            text="x" * 10_000,
        )
    assert len(events.recent) == EVENT_BUFFER_SIZE
    assert events.recent[-1].fields["number"] == EVENT_BUFFER_SIZE + 49
    assert len(str(events.recent[-1].fields["text"])) <= MAX_CHARACTERS + 3
    encode(events.recent[-1])
    json.dumps(events.recent[-1].fields, allow_nan=False)
    assert events.events_since(events.recent[-3].at) == list(events.recent)[-2:]


def test_flood_of_one_event_is_rate_limited_and_evicts_no_others() -> None:
    events, clocks = node(1, 10_000)
    events.record("peer lost", peer=2)
    for _ in range(2 * EVENT_BUFFER_SIZE):
        events.record("peer message refused")
    clocks.now_ns += 11 * 10**9
    events.record("peer message refused")
    assert events.recent[0].name == "peer lost"
    assert events.recent[-1].fields == {"held_back": 2 * EVENT_BUFFER_SIZE - 20}


def test_older_timestamp_is_ignored() -> None:
    events, _ = node(1, 10_000)
    events.record("something")
    newest = events.newest_time
    events.on_time(2, 0, EventTime(newest - 1))
    assert events.newest_time == newest
