"""The encoding of a replicated object's arguments and state restores them exactly, or rejects them."""

import datetime
import enum
import pickle
import random
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from typing import Generic, NamedTuple, TypeVar

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.blocks.replicated.values import Codec


class Colour(enum.Enum):
    RED = (1, 2)


class Mode(enum.Flag):
    READ = 1
    WRITE = 2


class Pair(NamedTuple):
    left: object
    right: object


@dataclass(frozen=True, slots=True)
class Point:
    x: object


@dataclass
class Box:
    items: list = field(default_factory=list)

    class Size(enum.Enum):
        SMALL = 1


class Record(msgspec.Struct):
    value: object


class Text(str):
    __slots__ = ()


class Root:
    pass


CODEC = Codec(Root)
HASHABLE = st.recursive(
    st.one_of(
        *(st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False), st.text(), st.binary()),
        *(
            st.integers(1 << 63, 1 << 65),
            st.decimals(allow_nan=False),
            st.fractions(),
            st.uuids(),
            st.dates(),
        ),
        *(st.datetimes(timezones=st.sampled_from([None, datetime.UTC])), st.times(), st.timedeltas()),
        st.sampled_from([Colour.RED, Mode.READ | Mode.WRITE, range(1, 9, 2), 1j]),
    ),
    lambda inner: st.tuples(inner, inner) | st.builds(Point, inner) | st.builds(Pair, inner, inner),
    max_leaves=3,
)
VALUES = st.recursive(
    HASHABLE | st.builds(bytearray, st.binary()),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.builds(Box, st.lists(inner, max_size=3)),
        st.builds(Record, inner),
        st.builds(deque, st.lists(inner, max_size=3), st.none() | st.integers(0, 5)),
        st.builds(
            lambda kind, items: kind(items),
            st.sampled_from([dict, OrderedDict, lambda items: defaultdict(list, items)]),
            st.dictionaries(HASHABLE, inner, max_size=3),
        ),
    ),
    max_leaves=6,
)


def restored(value):
    return CODEC.decode(CODEC.encode(value))


@pytest.mark.slow
@settings(max_examples=30)
@given(VALUES, st.sets(HASHABLE, max_size=4))
def test_value_keeps_its_types_and_order(value, members):
    assert repr(restored(value)) == repr(value)
    assert CODEC.encode(restored(value)) == CODEC.encode(value)
    assert restored([members, frozenset(members)]) == [members, members]


def test_shared_references_and_cycles_are_kept():
    box, record = Box(), Record([])
    box.items.append(box)
    first, (second,), third, fourth, inner = restored([box, (box,), record, record, record.value])
    assert first is second is first.items[0]
    assert third is fourth
    assert third.value is inner


def test_nested_class_is_known():
    assert restored(Box.Size.SMALL) is Box.Size.SMALL


def test_equal_sets_have_equal_bytes_whatever_their_order():
    assert list({0, 8}) != list({8, 0})
    assert CODEC.encode({0, 8}) == CODEC.encode({8, 0})


def test_random_generator_and_counter_continue():
    generator, counter = restored((random.Random(1), Counter("aab")))
    assert generator.random() == random.Random(1).random()
    assert counter.most_common(1) == [("a", 2)]


def nested(depth):
    return [nested(depth - 1)] if depth else []


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (Box([threading.Lock()]), "Box.items: a value of type lock"),
        (len, "cannot be replicated"),
        (Text("a"), "extends a built-in type"),
        (defaultdict(lambda: 0), "factory of a defaultdict"),
        ({Root(), Root()}, "a set contains mutable objects"),
        ("\ud800", "not valid Unicode"),
        (nested(101), "nested more than 100"),
    ],
    ids=range(7),
)
def test_value_that_cannot_be_restored_is_rejected(value, message):
    with pytest.raises(TypeError, match=message):
        CODEC.encode(value)


@pytest.mark.parametrize(
    "data",
    [pickle.dumps(Box()), msgspec.msgpack.encode(["object", "Popen", [], []]), b"\x91\x01"],
    ids=range(3),
)
def test_foreign_bytes_are_rejected(data):
    with pytest.raises(ValueError, match="cannot decode"):
        CODEC.decode(data)


def test_base_from_the_standard_library_offers_no_classes():
    class Stack(Generic[TypeVar("T")]):
        pass

    with pytest.raises(ValueError, match="ForwardRef is unknown"):
        Codec(Stack).decode(msgspec.msgpack.encode(["object", "ForwardRef", [], []]))


@pytest.mark.parametrize("length", [0, 15, 16, 1024, 1025, 65535, 65536])
def test_collection_that_is_encoded_in_chunks_is_one_array(length):
    items, pack = list(range(-5, length - 5)), msgspec.msgpack.encode
    assert CODEC.encode(items) == pack(["list", items])
    assert CODEC.encode(set(items[:3000])) == pack(["set", sorted(items[:3000], key=pack)])
