"""Two values have the same digest exactly if no program could tell them apart without `is`."""

import datetime
import enum
import math
import random
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.blocks.replicated.values import Codec
from comity.blocks.replicated.values.digests import digest


class Root:
    def __init__(self, **attributes):
        vars(self).update(attributes)


class Size(enum.Enum):
    SMALL = 1


@dataclass(frozen=True)
class Point:
    x: object
    y: object = 0


CODEC = Codec(Root)
DISTINCT = [
    *(None, 0, False, 0.0, -0.0, math.nan, "nan", "", b"", bytearray(), 1 << 70, hex(1 << 70), "é" * 64),
    *(
        [],
        (),
        set(),
        frozenset(),
        {},
        OrderedDict(),
        defaultdict(int),
        defaultdict(list),
        deque(),
        deque(maxlen=1),
    ),
    *({1: 2, 3: 4}, {3: 4, 1: 2}, {"a", "b"}, {"a", "c"}, Decimal(1), Decimal("1.0"), Size.SMALL, Root(a=1)),
    *(Point(1), Point(1, 0.0), datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC), random.Random(1)),
    *(list(range(1025)), [*range(1024), 0], "x" * 300_000, "x" * 299_999 + "y"),
]


def hashed(value, limit=None):
    return digest(CODEC, value, {}, limit)


def graph(vertices):
    lists = [[label] for label, _ in vertices]
    for each, (_, edges) in zip(lists, vertices, strict=True):
        each.extend(lists[edge % len(lists)] for edge in edges)
    return lists


def test_stored_digests_never_change():
    assert hashed(DISTINCT).hex() == "5feb5f1ee4b7bbe5bdfd4f9b3286cdd5"
    assert hashed(graph([(0, [1]), (0, [2]), (1, [0, 2])])).hex() == "6bf53f27389a630ea9cdd0254855eca4"


def test_types_order_and_contents_count():
    assert len(set(map(hashed, DISTINCT))) == len(DISTINCT)


def test_order_of_sets_and_attributes_and_sign_of_nan_do_not_count():
    assert hashed(Root(a={0, 8}, b=math.nan)) == hashed(Root(b=-math.nan, a={8, 0}))
    first, second = Root(), Root()
    first.a, first.b = {Point(first, each) for each in range(9)}, [first]
    second.b, second.a = [second], {Point(second, each) for each in range(9)}
    assert hashed(first) == hashed(second)


def is_same(left, right, assumed):
    """The model: compare in step, and assume that a pair which recurs is equal."""
    if type(left) is not type(right):
        return False
    if type(left) is frozenset:
        return len(left) == len(right) and all(any(is_same(a, b, []) for b in right) for a in left)
    if type(left) is Point:
        return is_same(left.x, right.x, []) and is_same(left.y, right.y, [])
    if type(left) not in (list, tuple):
        return left == right
    if (id(left), id(right)) in assumed:
        return True
    assumed.append((id(left), id(right)))
    return len(left) == len(right) and all(is_same(a, b, assumed) for a, b in zip(left, right, strict=True))


LABELS = st.recursive(
    st.sampled_from([0, False, 1]),
    lambda inner: st.tuples(inner) | st.builds(Point, inner, inner) | st.frozensets(inner, max_size=2),
    max_leaves=3,
)


@pytest.mark.slow
@settings(max_examples=60)
@given(st.lists(st.tuples(st.just(0) | LABELS, st.lists(st.integers(0, 11), max_size=2)), max_size=6))
def test_digests_are_equal_where_the_model_finds_no_difference(vertices):
    values = [(each, hashed(each)) for each in graph(vertices) + graph(vertices * 2)]
    for (left, first), (right, second) in combinations(values, 2):
        assert (first == second) == is_same(left, right, [])
    for value, expected in values:
        assert hashed(CODEC.decode(CODEC.encode(value), CODEC.fields()), 10**6) == expected


@pytest.mark.parametrize("last_edges", [[], [0]])
def test_value_with_exponentially_many_paths_is_hashed_to_its_end(last_edges):
    ladder = [(0, [index + 1] * 2) for index in range(99)]
    assert hashed(graph([*ladder, (0, last_edges)])[0]) != hashed(graph([*ladder, (1, last_edges)])[0])


def test_long_chain_whose_links_are_also_listed_is_hashed():
    chain = graph([(0, []), *((0, [index]) for index in range(500))])
    assert hashed(chain) == hashed(CODEC.decode(CODEC.encode(chain)))


def test_default_that_contains_its_own_class_is_omitted():
    defaults = {"Point": {"y": CODEC.encode(Point(1, 2))}}
    assert digest(CODEC, Point(5, Point(1, 2)), defaults) == hashed(Point(5))


@pytest.mark.parametrize(
    ("value", "size"),
    [
        (0, 1),
        ({1: 2}, 3),
        ({1, 2}, 3),
        ([[1]] * 2, 5),
        ([[1], [1]], 5),
        ("x" * 128, 3),
        (Point(1), 2),
        (Point(1, 1), 3),
    ],
    ids=range(8),
)
def test_limit_counts_values(value, size):
    assert (hashed(value, size - 1), hashed(value, size)) == (b"", hashed(value))


@pytest.mark.parametrize("value", [len, "\ud800", {Root()}, defaultdict(lambda: 0)], ids=range(4))
def test_value_that_cannot_be_encoded_has_no_limited_digest(value):
    assert hashed([value], 256) == b""
