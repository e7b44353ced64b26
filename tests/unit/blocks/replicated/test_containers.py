"""A replicated container behaves like the plain one, in every copy and in every process."""

import operator
import os
import random
import subprocess
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, MappingView

import pytest
from tests.unit.blocks.replicated.reopening import client, copies, every_proxy

from comity.blocks import CopyStoppedError, LamportClock
from comity.blocks.replicated.containers import methods_of

pytestmark = pytest.mark.slow
CONTAINERS = [{"a": 1}, [1, 2], {1, 2}, deque([1]), deque(maxlen=3), OrderedDict(a=1), Counter("ab")]
BINARY = "add and_ contains delitem eq ge getitem gt iadd iand imul ior isub ixor le lt mul ne or_ sub xor"


def outcome(function, container, args):
    try:
        result = function(container, *args)
    except (LookupError, ValueError) as error:
        return type(error)
    if result is container:
        return "itself"
    return list(result) if isinstance(result, Iterator | MappingView) else result


def operations(kind):
    """Every public method and operator, except those that depend on the order of a set."""
    found = {name: getattr(operator, name) for name in [*BINARY.split(), "setitem", "neg", "pos"]}
    found |= {"len": len, "bool": bool, "reversed": reversed, "iter": iter}
    for name in dir(kind):
        if name[0] != "_" and callable(getattr(kind, name)):
            found[f".{name}"] = lambda each, *args, name=name: getattr(each, name)(*args)
    return [each for each in found.items() if kind is not set or each[0] not in (".pop", "iter")]


def arguments(draw, kind):
    items = [draw.randrange(4) for _ in range(draw.randrange(4))]
    other = kind(dict.fromkeys(items, 2))
    return draw.choices([draw.randrange(-1, 3), draw.randrange(3), other, other], k=draw.randrange(3))


@pytest.mark.soak_combinations
@pytest.mark.parametrize("format_", [pytest.param(1, marks=pytest.mark.soak), 2])
@pytest.mark.parametrize("initial", CONTAINERS, ids=repr)
def test_generated_calls_match_the_plain_container(initial, format_):
    draw, model, kind, used = random.Random(format_), initial.copy(), type(initial), set()
    with copies(kind, initial=initial, format=format_) as start:
        copy = start()
        for name, function in draw.choices(operations(kind), k=400):
            args, after = arguments(draw, kind), model.copy()
            try:
                outcome(function, initial.copy(), args)  # An empty container may not check their types.
                expected = outcome(function, after, args)
            except TypeError, AttributeError, NotImplementedError:
                continue
            assert outcome(function, copy.proxy, args) == expected, (name, args, model)
            model = after
            used.add(name)
        assert len(used) > 15
        for proxy in every_proxy(start, copy):
            assert proxy == model
            assert kind is set or repr(proxy.copy()) == repr(model)


@pytest.mark.parametrize("initial", CONTAINERS, ids=repr)
def test_exactly_the_calls_that_can_change_a_container_are_logged(initial):
    kind, draw = type(initial), random.Random(0)
    methods = methods_of(kind, ())
    for name in (each for each in methods.names() if each[0] != "_" or each[1] == "_"):
        is_read, has_changed = None, False
        for _ in range(300):
            before, args = kind({2: 1, 0: 3, 1: 2}), arguments(draw, kind)
            after = before.copy()
            try:
                getattr(after, name)(*args)
            except TypeError, AttributeError, NotImplementedError, LookupError, ValueError:
                continue
            is_read = methods.check(name, len(args), ())
            has_changed |= before != after
        assert is_read is not has_changed, name


def test_views_and_reflected_operators_write_nothing():
    with copies(dict[str, int], initial={"a": 1}) as start:
        copy = start()
        stock = copy.proxy
        stock["b"] = 2
        copy.snapshot()
        entries = client().execute("XLEN", copy.name)
        assert stock.keys() == {"b", "a"} == {"a"} | stock.keys()
        assert stock.keys() > {"a"}
        assert stock.items() - {("a", 1)} == {("b", 2)}
        assert {"c": 3} | stock == {"c": 3, **stock}
        assert stock | stock == dict(stock) == Counter(stock)
        assert client().execute("XLEN", copy.name) == entries


def test_slices_generators_and_proxies_are_arguments():
    with copies(list[int]) as start:
        items = start().proxy
        items.extend(number for number in range(3))
        items += items
        items[1:3] = iter([7])
        del items[-2:]
        with pytest.raises(ValueError, match="limit"):
            items *= 1 << 40
        assert start().proxy[:] == [0, 7, 0]


@pytest.mark.parametrize(
    ("cls", "initial", "message"),
    [
        (defaultdict, defaultdict(list), "a read would change"),
        (type("Mine", (dict,), {}), None, "extends a built-in"),
        (type("Mine", (deque,), {}), None, "extends a built-in"),
        (dict, defaultdict(list), "initial must be a dict"),
    ],
)
def test_container_that_cannot_work_is_rejected_at_once(cls, initial, message):
    with copies(cls, initial=initial) as start, pytest.raises(TypeError, match=message):
        start()


class Stack:
    def pop(self):
        return None


@pytest.mark.parametrize(
    ("stored", "cls"), [({"a", "b"}, list), ([2, 1], set), ([2, 1], Stack)], ids=range(3)
)
def test_copy_of_another_type_stops_and_changes_nothing(stored, cls):
    with copies(type(stored)) as start:
        first = start(initial=stored).proxy
        assert first == stored
        with pytest.raises(CopyStoppedError, match=f"is a {type(stored).__name__}, not a {cls.__name__}"):
            start(cls).proxy.pop()
        assert first == stored


@pytest.mark.parametrize("method", ["extend", "__iadd__"])
def test_range_that_no_copy_could_hold_is_not_logged(method):
    with copies(list, initial=[1]) as start:
        with pytest.raises(ValueError, match="limit"):
            getattr(start().proxy, method)(range(1 << 60))
        assert start().proxy == [1]


def test_set_rejects_a_member_that_would_prevent_snapshots():
    with copies(set) as start, pytest.raises(TypeError, match="mutable objects"):
        start().proxy.add(LamportClock())


def run_python(program, **variables):
    return subprocess.check_output([sys.executable, "-c", program], env=os.environ | variables, text=True)


REPLAY = """
from collections import Counter, deque
from comity.blocks.replicated.containers import methods_of
for cls, log in zip((set, set, list, deque, Counter, dict), {logs}):
    methods, state = methods_of(cls, ()), cls()
    for call in log:
        print(methods.apply(state, methods.decode(call), 0), *methods.reader("__iter__", (), dict())(state))
        state = methods.load(methods.codec.encode(state)) if {reloads} else state
"""


def test_log_has_one_effect_whatever_the_hash_seed_and_the_snapshots():
    words, pops = set("abcdefghijkl"), [("pop",)] * 6
    calls = [
        (set, [("update", words), *pops]),
        (set, [("update", words, [8, 0, None, ("a", 1.5)]), *pops]),
        (list, [("extend", words), ("__iadd__", words), ("__setitem__", slice(2), words)]),
        (deque, [("extendleft", frozenset(words))]),
        (Counter, [("update", words)]),
        (dict, [("update", {(each, 1) for each in words})]),
    ]
    logs = [[methods_of(cls, ()).encode(each[0], each[1:], {}) for each in log] for cls, log in calls]
    first, second = (
        run_python(REPLAY.format(logs=logs, reloads=seed), PYTHONHASHSEED=str(seed)) for seed in (0, 1)
    )
    assert first == second
    assert first.count("error=None") == sum(map(len, logs))
