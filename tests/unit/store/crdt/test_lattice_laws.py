"""CRDT states form a join semilattice, tested on states that replicas can actually reach."""

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.store.crdt.cells import decode, join
from comity.store.crdt.semantics import CrdtSemantics, payload_of

CRDT = CrdtSemantics()
NOW_MS = 1_000
KEY = b"key"

COMMANDS = st.sampled_from(
    [
        [b"SET", KEY, b"5"],
        [b"SET", KEY, b"text"],
        [b"SET", KEY, b"7", b"PX", b"500"],
        [b"SET", KEY, b"8", b"KEEPTTL"],
        [b"INCR", KEY],
        [b"DECRBY", KEY, b"3"],
        [b"INCRBY", KEY, b"10"],
        [b"DEL", KEY],
        [b"GETDEL", KEY],
        [b"PEXPIRE", KEY, b"100"],
        [b"PEXPIRE", KEY, b"-1"],
        [b"PERSIST", KEY],
        [b"GETEX", KEY, b"PX", b"50"],
        [b"SADD", KEY, b"a", b"b"],
        [b"SREM", KEY, b"a", b"c"],
        [b"HSET", KEY, b"a", b"1", b"b", b"text"],
        [b"HINCRBY", KEY, b"a", b"2"],
        [b"HDEL", KEY, b"a"],
        [b"ZADD", KEY, b"1", b"a", b"2", b"b"],
        [b"ZADD", KEY, b"CH", b"-3", b"a"],
        [b"ZREM", KEY, b"b"],
        [b"ZREMRANGEBYSCORE", KEY, b"0", b"1"],
    ]
)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), st.integers(1, 3), st.lists(COMMANDS, min_size=1, max_size=3)),
        st.tuples(st.just("sync"), st.integers(1, 3), st.integers(1, 3)),
        st.tuples(st.just("late"), st.integers(1, 3), st.integers(0, 30)),
    ),
    max_size=25,
)
Steps = list[tuple[str, int, object]]


class Replicas:
    """Three replicas of one key that write, merge each other's states and receive late or duplicate
    deltas.
    """

    def __init__(self) -> None:
        self.states: dict[int, bytes | None] = {1: None, 2: None, 3: None}
        self.deltas: list[bytes] = []
        self.counters = dict.fromkeys(self.states, 0)
        self.stamp = 0

    def write(self, node: int, commands: list[list[bytes]], now_ms: int = NOW_MS) -> bytes:
        self.stamp += 1
        self.counters[node] += 1
        before = self.states[node]
        delta, reply = CRDT.mutate(
            payload_of(2, commands), before, node, self.counters[node], self.stamp, now_ms
        )
        if delta is not None:
            self.states[node] = CRDT.join(before, delta)
            self.deltas.append(delta)
        return reply

    def run(self, steps: Steps) -> Replicas:
        for kind, node, argument in steps:
            if kind == "write":
                assert isinstance(argument, list)
                self.write(node, argument)
            elif kind == "sync" and isinstance(argument, int):
                other = self.states[argument]
                if other is not None:
                    self.states[node] = CRDT.join(self.states[node], other)
            elif isinstance(argument, int) and argument < len(self.deltas):
                self.states[node] = CRDT.join(self.states[node], self.deltas[argument])
        return self


def visible_value(state: bytes | None) -> object:
    """Return the client-visible value, ignoring expiry."""
    found = None if state is None else CRDT.value(state)
    return found if found is None or isinstance(found, bytes) else [*found.content()]


def joined(*states: bytes | None) -> bytes | None:
    result = None
    for state in states:
        if state is not None:
            result = CRDT.join(result, state)
    return result


@pytest.mark.slow
@given(STEPS)
@settings(max_examples=300, deadline=None)
def test_join_is_commutative_associative_and_idempotent(steps: Steps) -> None:
    replicas = Replicas().run(steps)
    a, b, c = replicas.states.values()
    assert joined(a, b) == joined(b, a)
    assert joined(joined(a, b), c) == joined(a, joined(b, c))
    assert joined(a, a) == a


@pytest.mark.slow
@given(STEPS)
@settings(max_examples=200, deadline=None)
def test_join_is_an_upper_bound(steps: Steps) -> None:
    replicas = Replicas().run(steps)
    a, b, _ = replicas.states.values()
    bound = joined(a, b)
    assert joined(bound, a) == bound, "the join must include a"
    assert joined(bound, b) == bound, "the join must include b"


@pytest.mark.slow
@given(STEPS, st.randoms(use_true_random=False))
@settings(max_examples=200, deadline=None)
def test_delta_order_and_duplication_do_not_affect_state(steps: Steps, draw: object) -> None:
    deltas = Replicas().run(steps).deltas
    shuffled = [*deltas, *deltas[:3]]
    getattr(draw, "shuffle")(shuffled)  # noqa: B009
    assert joined(*shuffled) == joined(*deltas)


@pytest.mark.slow
@given(STEPS)
@settings(max_examples=200, deadline=None)
def test_mutation_is_inflationary_and_equals_joining_its_delta(steps: Steps) -> None:
    replicas = Replicas()
    for kind, node, argument in steps:
        before = replicas.states[node]
        count = len(replicas.deltas)
        replicas.run([(kind, node, argument)])
        after = replicas.states[node]
        assert joined(before, after) == after, "the state may only grow"
        if kind == "write" and len(replicas.deltas) > count:
            assert joined(before, replicas.deltas[-1]) == after


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(1, 3), COMMANDS), max_size=12))
@settings(max_examples=200, deadline=None)
def test_sequential_writers_behave_like_a_single_writer(steps: list[tuple[int, list[bytes]]]) -> None:
    many, one = Replicas(), Replicas()
    for node, command in steps:
        reply = many.write(node, [command])
        assert reply == one.write(1, [command])
        state = joined(*many.states.values())
        many.states = dict.fromkeys(many.states, state)
        assert visible_value(state) == visible_value(one.states[1])


@pytest.mark.slow
@given(st.permutations([1, 2, 3]), st.integers(-5, 5), st.integers(-5, 5), st.integers(-5, 5))
def test_increments_from_different_nodes_add_up(order: list[int], x: int, y: int, z: int) -> None:
    replicas = Replicas()
    for node, amount in zip(order, (x, y, z), strict=True):
        replicas.write(node, [[b"INCRBY", KEY, b"%d" % amount]])
    assert visible_value(joined(*replicas.states.values())) == b"%d" % (x + y + z)


@pytest.mark.slow
@given(STEPS, STEPS)
@settings(max_examples=200, deadline=None)
def test_garbage_collection_of_fully_replicated_state_is_invisible(steps: Steps, later: Steps) -> None:
    """Once all replicas have converged, some collect garbage and one does not. Later reads are unaffected."""
    kept, collected = Replicas().run(steps), Replicas().run(steps)
    state = joined(*kept.states.values())
    for replicas, own in ((kept, state), (collected, None if state is None else CRDT.collect(state))):
        replicas.states = {1: own, 2: state, 3: own}
        replicas.deltas.clear()
        for step in later:
            replicas.run([step])
    for node in (1, 2, 3):
        left, right = kept.states[node], collected.states[node]
        assert visible_value(left) == visible_value(right)
    everything = [visible_value(joined(*r.states.values())) for r in (kept, collected)]
    assert everything[0] == everything[1]


@given(st.binary(max_size=40))
def test_undecodable_state_is_rejected(data: bytes) -> None:
    try:
        entries = decode(data)
    except ValueError:
        with pytest.raises(ValueError, match="not a lattice value"):
            CRDT.join(None, data)
    else:
        assert join(entries, entries) == entries


def test_all_orders_of_a_small_conflict_agree() -> None:
    replicas = Replicas()
    replicas.write(1, [[b"SET", KEY, b"10"]])
    base = replicas.states[1]
    replicas.states = dict.fromkeys(replicas.states, base)
    replicas.write(1, [[b"INCRBY", KEY, b"5"]])
    replicas.write(2, [[b"SET", KEY, b"100"]])
    replicas.write(3, [[b"DEL", KEY]])
    values = {visible_value(joined(base, *order)) for order in itertools.permutations(replicas.deltas[1:])}
    assert values == {b"105"}, "SET and INCR had not seen each other: both count; DEL had seen neither"
