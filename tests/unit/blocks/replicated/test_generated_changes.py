"""Generated nested changes, by every route and across restarts, agree with the built-in container."""

import copy
import operator
import random
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field

import msgspec
import pytest
from tests.unit.blocks.replicated.reopening import copies

from comity.blocks import EventualStore, ORMap


@dataclass
class Box:
    content: object
    tags: list = field(default_factory=list)


@dataclass(slots=True)
class Slotted:
    content: object


@dataclass(frozen=True)
class Sealed:
    content: object


class Packed(msgspec.Struct):
    content: object


RECORDS = (Box, Slotted, Sealed, Packed)
JSON_SHAPES = [lambda x: [x, 2, 1], lambda x: {"a": x, "b": 1}, lambda x: [[3], x]]
SHAPES = [
    *JSON_SHAPES,
    *RECORDS,
    *(lambda x: (x, []), lambda x: deque([x, 1], 3), lambda x: OrderedDict(a=x, b=[])),
    *(lambda x: defaultdict(list, a=x), lambda _: {1, 2}, lambda _: Counter("aab")),
    lambda _: bytearray(b"ab"),
]
SEQUENCE_CHANGES = [
    *("x.append(new)", "x.extend(each for each in [new, 1])", "x.insert(1, new)", "x.pop()", "x.reverse()"),
    *("x.remove(1)", "x[0] = new", "del x[-1]", "x += [new]", "x.clear()", "x.append([]); x[-1].append(new)"),
]
MAPPING_CHANGES = [
    *("x['c'] = new", "del x['a']", "x.pop('b', None)", "x.popitem()", "x.update(d=new)", "x |= {'a': new}"),
    *("x.setdefault('e', []).append(new)", "x['b'] += 1", "x['e'] += [new]", "x['f'].append(new)"),
]
CHANGES = {
    list: [*SEQUENCE_CHANGES, "x.sort(key=lambda each: each == 1)", "x[1:] = iter([new])"],
    deque: [*SEQUENCE_CHANGES, "x.appendleft(new)", "x.rotate()", "x.popleft()", "x.extendleft([new, 2])"],
    **dict.fromkeys((dict, defaultdict), MAPPING_CHANGES),
    OrderedDict: [*MAPPING_CHANGES, "x.move_to_end('a')"],
    Counter: ["x['z'] += 1", "x.update('abc')", "x.subtract(a=1)", "x += Counter('q')", "del x['a']"],
    set: ["x.add(3)", "x.discard(1)", "x |= {4}", "x ^= {1, 5}", "x.intersection_update([2, 3])"],
    bytearray: ["x.append(1)", "x += b'c'", "x[0] = 7", "x.reverse()"],
    Box: ["x.content = new", "x.tags += [new]", "x.tags = []; x.tags.append(new)"],
    **dict.fromkeys((Slotted, Packed), ("x.content = new",)),
}
MAPPING_ROUTES = [
    *("c[k]", "c.get(k)", "c.setdefault(k, [])", "dict(c)[k]", "dict(c.items())[k]", "{**c}[k]"),
    "list(c.values())[list(c).index(k)]",
]
SEQUENCE_ROUTES = ["c[k]", "c[k - len(c)]", "list(c)[k]", "list(reversed(c))[-1 - k]", "c.copy()[k]"]
ROUTES = {
    **dict.fromkeys((dict, OrderedDict, Counter), (*MAPPING_ROUTES, "c.copy()[k]")),
    list: [*SEQUENCE_ROUTES, "c[k:][0]", "(c + [])[k]", "(c * 1)[k]"],
    deque: SEQUENCE_ROUTES,
}


def value(draw, shapes, depth=3):
    return draw.choice(shapes)(value(draw, shapes, depth - 1)) if depth else draw.randrange(3)


def descent(draw, item):
    """Return the text that leads from an item to one of its parts."""
    if isinstance(item, RECORDS):
        steps = [(".content", item.content)]
    elif isinstance(item, dict):
        steps = [(f"[{key!r}]", each) for key, each in item.items()]
    else:
        steps = [(f"[{at}]", each) for at, each in enumerate(item) if not isinstance(item, set)]
    steps = [step for step in steps if not isinstance(step[1], int)]
    if not steps or (type(item) in CHANGES and draw.random() < 0.4):
        return "", item
    text, part = draw.choice(steps)
    rest, part = descent(draw, part)
    return text + rest, part


def program(draw, model, routes):
    """Return some lines that fetch an item and change it, and whether the item may be outdated by then."""
    key = draw.choice(list(model) if isinstance(model, dict) else range(len(model)))
    path, part = descent(draw, model[key])
    changes = CHANGES.get(type(part), ["pass"])
    first, second = draw.choice(changes), draw.choice(changes)
    fetch = f"k = {key!r}; item = {draw.choice(routes)}; x = item{path}"
    rival = draw.choice([f"held = x; x = c[k]{path}; {second}; x = held", "c[k] = [0]"])
    if not isinstance(model, dict) and draw.random() < 0.5:
        rival = "c.reverse()"
    return draw.choice(
        [
            ([fetch, first], False),
            ([fetch, first, second], False),
            ([fetch, first, "c[k] = item", second, "c[k] = item"], False),
            ([fetch, rival, first.partition(";")[0]], True),
            ([f"c[{key!r}] = [new]"], False),
        ]
    )


def error_of(line, scope):
    try:
        exec(line, scope)
    except (LookupError, ValueError, TypeError, AttributeError, RuntimeError) as error:
        return type(error)
    return None


def run_on_both(draw, container, model, routes, shapes, content):
    lines, may_refuse = program(draw, model, routes)
    ours, theirs = {"c": container, "Counter": Counter}, {"c": model, "Counter": Counter}
    for line in lines:
        new, before = value(draw, shapes, 2), copy.deepcopy(model)
        ours["new"], theirs["new"] = new, copy.deepcopy(new)
        error = error_of(line, ours)
        if error and may_refuse and line is lines[-1] and content() == before:
            return
        assert error is error_of(line, theirs), (lines, line, before)
        assert content() == model, (lines, line, before)
        if error:
            return


@pytest.mark.slow
@pytest.mark.parametrize("kind", ROUTES, ids=operator.attrgetter("__name__"))
@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.soak) for each in range(1, 20))])
def test_nested_changes_match_the_built_in_container(kind, seed):
    draw = random.Random(f"{kind.__name__} {seed}")
    items = [value(draw, SHAPES) for _ in range(3)]
    model = kind(dict(zip("xyz", items, strict=True)) if issubclass(kind, dict) else items)
    with copies(kind, initial=model, types=RECORDS) as start:
        for life in range(4):
            replica = start()
            assert replica.proxy == model
            for _ in range(25):
                run_on_both(draw, replica.proxy, model, ROUTES[kind], SHAPES, replica.proxy.copy)
            replica.close() if life % 2 else replica.abort()
        assert start().proxy == model


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", [ORMap, EventualStore])
def test_nested_changes_of_a_crdt_match_a_dict(kind):
    draw = random.Random(kind.__name__)
    model, state = {key: value(draw, JSON_SHAPES) for key in "xyz"}, kind("first")
    state.update(model)
    for life in range(4):
        replica = kind(f"life {life}")
        replica.merge(state.state())
        assert replica == model
        for _ in range(40):
            run_on_both(draw, replica, model, [*MAPPING_ROUTES], JSON_SHAPES, lambda: replica.value)  # noqa: B023
        state = replica
