"""The set of a process's own modules, compared with Python's."""

import operator
import pickle

from hypothesis import example, given
from hypothesis import strategies as st

from comity.blocks.programs.imports.ordered_sets import OrderedSet

ITEMS = st.sampled_from([*"abcde", 1, 2])
OPERATORS = [getattr(operator, f"__{i}{name}__") for name in ("or", "and", "sub", "xor") for i in ("", "i")]
METHODS = ["union", "update"] + [
    name + end for name in ("intersection", "difference", "symmetric_difference") for end in ("", "_update")
]


@given(st.lists(ITEMS), st.lists(ITEMS), st.sampled_from([*OPERATORS, *METHODS]))
@example([], list("edcba"), operator.ixor)
def test_operation_gives_the_items_of_a_set_in_the_order_of_its_operands(left, right, operation):
    def apply(kind):
        one = kind(left)
        if callable(operation):
            return operation(one, kind(right))
        result = getattr(one, operation)(iter(right))
        return one if result is None else result

    result, expected = apply(OrderedSet), apply(set)
    assert result == expected
    assert sorted(map(str, result)) == sorted(map(str, expected))
    if any(isinstance(each, str) for each in expected):
        assert list(result) == [each for each in dict.fromkeys(left + right) if each in expected]


def test_removal_keeps_the_order_of_the_rest():
    items = OrderedSet("edcba")
    items.discard("d")
    items.discard("x")
    items.add("d")
    assert items.pop() == "e"
    assert list(items) == list(items.copy()) == list("cbad")


def test_it_passes_for_a_set():
    items = OrderedSet({"b", "a"})
    assert repr(items) == "{'a', 'b'}"
    assert {set: "found"}[type(items)] == "found"
    assert type(pickle.loads(pickle.dumps(items))) is set
    assert list(OrderedSet([3, 1, 2])) == list({3, 1, 2})
    set.add(items, "c")
    assert list({"z"} | items) == list("abcz")
