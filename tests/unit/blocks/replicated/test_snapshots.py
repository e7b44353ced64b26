"""A frozen state gives the bytes, the digest and the errors that the live state had at that moment."""

import datetime
import enum
import gc
import random
import threading
import weakref
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass
from decimal import Decimal
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.blocks.replicated.values import Codec, snapshots
from comity.blocks.replicated.values.digests import digest
from comity.blocks.replicated.values.snapshots import encode_state, freeze

Pair = namedtuple("Pair", "left right")


class Mode(enum.Flag):
    READ = 1
    WRITE = 2


class Root:
    def __init__(self, value=None):
        self.value = value

    def __getstate__(self, *_):
        pytest.fail("a hook of pickle or copy ran")

    __reduce_ex__ = __copy__ = __deepcopy__ = __getstate__


class Slotted(Root):
    __slots__ = ("unset", "value")


class Key(Root):
    def __hash__(self):
        return hash(type(self.value))

    def __eq__(self, other):
        return type(other) is Key and self.value is other.value


class Wrapping(Root):
    value = property(lambda self: vars(self)["value"], lambda self, value: vars(self).update(value=[value]))


class Swapped(Pair):
    @classmethod
    def _make(cls, items):
        return cls(*reversed(items))


@dataclass(frozen=True)
class Point:
    value: object


class Record(msgspec.Struct):
    value: object


class Fixed(msgspec.Struct, frozen=True):
    value: object


class Checked(Record):
    def __post_init__(self):
        if type(self.value) is int:
            self.value += 1
        if type(self.value) is list:
            self.value.append(0)


class Text(str):
    __slots__ = ()


CODEC = Codec(Root)
LEAVES = [None, 1, 1 << 70, "a", b"b", 0.5, Decimal("1.50"), Mode.READ | Mode.WRITE]
LEAVES += [datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC)]
USUAL = [
    *(Root, Slotted, Point, Record, Fixed),
    lambda x: [x],
    lambda x: (x, 1),
    lambda x: Pair(x, 1),
    lambda x: {"a": x},
    lambda x: {Root(x): 1, Point(1): 2},
    lambda x: OrderedDict(b=x, a=1),
    lambda x: Counter(a=x),
    lambda x: defaultdict(Root, a=x),
    lambda x: deque([x], 3),
    lambda _: {1, Point(2), frozenset({Point(3)})},
    lambda _: bytearray(b"a"),
    lambda _: random.Random(1),
]
UNUSUAL = [
    *(Key, Wrapping, Checked),
    lambda x: Swapped(x, 1),
    lambda x: {Key(x): 1},
    lambda x: {Root(x)},
    lambda _: threading.Lock(),
    lambda _: Text("a"),
    lambda _: "\ud800",
    lambda _: defaultdict(lambda: 0),
]


def change(target, value):
    if isinstance(target, list | deque):
        target.append(value)
    elif isinstance(target, dict):
        target["added"] = value
    elif isinstance(target, set | bytearray):
        target.clear()
    elif isinstance(target, random.Random):
        target.random()
    elif isinstance(target, msgspec.Struct):
        msgspec.structs.force_setattr(target, "value", value)
    elif isinstance(target, Root | Point):
        object.__setattr__(target, "value", value)


def outcome(action):
    try:
        return action()
    except (TypeError, ValueError) as error:
        return type(error), str(error)


def compare(state, parts=()):
    expected = outcome(lambda: (encode_state(CODEC, state), digest(CODEC, state, {})))
    was_collecting = gc.isenabled()
    frozen = freeze(CODEC, state)
    assert gc.isenabled() == was_collecting
    for part in parts:
        change(part, "later")
    assert outcome(lambda: frozen.finish({})) == expected
    assert outcome(lambda: frozen.finish({})) == expected
    return expected


@pytest.mark.slow
@settings(max_examples=100)
@given(
    st.sampled_from(LEAVES),
    st.lists(st.tuples(st.sampled_from(USUAL * 2 + UNUSUAL), st.integers(0, 9)), min_size=1, max_size=6),
    st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9)), max_size=2),
)
def test_frozen_graph_matches_the_live_one_despite_later_changes(leaf, steps, links):
    parts = [leaf]
    for build, index in steps:
        parts.append(build(parts[~(index % len(parts))]))
    for source, target in links:
        change(parts[source % len(parts)], parts[target % len(parts)])
    compare(Root(parts[::-1]), parts)


def test_every_kind_matches_when_flat_nested_shared_or_cyclic():
    for build in USUAL + UNUSUAL:
        inner, cycle = [], []
        cycle.append(build(cycle))
        for part in (build(1), build(inner), cycle[-1]):
            compare(Root([part, part]), [part, inner, cycle])


def test_keys_that_have_become_equal_are_rejected():
    keys = [Key(1), Key(2)]
    states = [dict.fromkeys(keys), [keys, set(keys)], [keys, frozenset(keys)]]
    keys[1].value = 1
    assert {compare(each) for each in states} == {
        (TypeError, "the state changes when it is encoded and decoded")
    }


@pytest.mark.parametrize("depth", [101, 2000])
def test_deep_state_is_rejected_by_finish(depth):
    state = []
    for _ in range(depth):
        state = [state]
    assert "nested more than 100" in compare(state)[1]


def test_large_state_is_rejected_by_finish(monkeypatch):
    monkeypatch.setattr(snapshots, "MAX_STATE_BYTES", 100)
    assert "the limit is 100" in compare(Root("x" * 100))[1]


def test_usual_state_is_neither_encoded_by_freeze_nor_decoded_by_finish():
    state = Root([Checked("a"), *(build(each) for build in USUAL for each in (1, LEAVES))])
    with patch.object(CODEC, "encode", wraps=CODEC.encode) as encode:
        frozen = freeze(CODEC, state)
    encode.assert_not_called()
    with patch.object(CODEC, "decode", wraps=CODEC.decode) as decode:
        encoded, _ = frozen.finish({})
    assert all(len(call.args[0]) < len(encoded) / 10 for call in decode.call_args_list)


def test_finish_frees_the_copy_of_a_local_class():
    class Local:
        pass

    state = Local()
    state.shared = frozenset({1})
    shared = weakref.ref(state.shared)
    frozen = freeze(Codec(Local), state)
    del state
    assert shared() is not None
    frozen.finish({})
    assert shared() is None
