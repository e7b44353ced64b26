"""The CRDTs against a model that keeps every operation, with seeded merges and restarts."""

import copy
import json
import pickle
import random
import sys
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from comity.blocks import EventualStore, LWWRegister, ORMap, ORSet, PNCounter, VectorClock

KINDS = [PNCounter, LWWRegister, ORSet, ORMap]
SCALARS = [None, True, False, 0, -0.0, 1, 1.0, 1.5, 2**70, "", "1", "true", "ÿ"]
VALUES = [*SCALARS, [], {}, [1], [True], {"b": [None, 1.0], "a": "é"}]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("nodes", [(1, 2, 3), (0, "0", "a")], ids=str)
def test_replicas_follow_the_model_and_converge(nodes, kind, seed):
    rng = random.Random(seed)
    replicas = {node: kind(node) for node in nodes}
    written, removed = ({node: frozenset() for node in replicas} for _ in range(2))
    sent = []
    for step in range(-75, 75):
        node, key = rng.choice(nodes), "" if kind is LWWRegister else rng.choice(["", "a", "é"])
        replica, action = replicas[node], rng.choice(["write", "discard", "merge", "restart"])
        sent.append((replica.state(), written[node], removed[node]))
        seen = {each for each in written[node] if each[0] == key}
        if action == "restart":
            replicas[node] = kind(node)
            if rng.random() < 0.5:  # It has lost its state.
                written[node] = removed[node] = frozenset()
            else:
                replicas[node].merge(replica.state())
        elif action == "merge":
            state, writes, removals = rng.choice(sent[-10:])
            replica.merge(state)
            written[node] |= writes
            removed[node] |= removals
        elif action == "discard" and kind in (ORSet, ORMap):
            replica.discard(key)
            removed[node] |= seen
        else:
            write(replica, key, step)
            written[node] |= {(key, str(step))}
            removed[node] |= seen
        check(replicas[node], written[node], written[node] - removed[node])
    for state in [each.state() for each in replicas.values()]:
        for replica in replicas.values():
            replica.merge(state)
    assert len({each.state() for each in replicas.values()}) == 1


def write(replica, key, number):
    match replica:
        case PNCounter():
            replica.increment(number)
        case LWWRegister():
            replica.set(str(number))
        case ORSet():
            replica.add(key)
        case ORMap():
            replica.set(key, str(number))


def check(replica, written, live):
    match replica:
        case PNCounter():
            assert replica.value == sum(int(value) for _, value in written)
        case LWWRegister():
            assert replica.value in ({value for _, value in live} or {None})
        case _:
            assert set(replica.value) == {key for key, _ in live}
            assert isinstance(replica, ORSet) or replica.value.items() <= live


def test_overflow_changes_nothing():
    counter = PNCounter(1)
    counter.increment(2**63 - 1)
    with pytest.raises(OverflowError):
        counter.increment()
    assert counter.value == 2**63 - 1


def outcome(call, container, *arguments):
    try:
        return call(container, *arguments)
    except KeyError:
        return KeyError


@pytest.mark.parametrize("seed", range(3))
def test_set_behaves_like_a_set(seed):
    rng, replica, model = random.Random(seed), ORSet("a"), set()
    names = ["add", "add", "discard", "remove", "__contains__"]
    operators = [
        "__or__",
        "__and__",
        "__sub__",
        "__xor__",
        "__le__",
        "__ge__",
        "__ior__",
        "__ixor__",
        "__iand__",
    ]
    for _ in range(150):
        name = rng.choice(names * 3 + operators)
        argument = rng.choice(SCALARS) if name in names else set(rng.sample(SCALARS, 5))
        found, expected = (outcome(getattr(type(each), name), each, argument) for each in (replica, model))
        assert found == expected
        if rng.random() < 0.1 and model:
            model.remove(replica.pop())
        assert (replica, model, len(replica), bool(replica)) == (model, replica, len(model), bool(model))


@pytest.mark.parametrize("seed", range(3))
def test_store_behaves_like_a_dict_and_its_updates_merge_in_any_order(seed):
    rng, updates, model = random.Random(seed), [], {}
    store = EventualStore("a", updates.append)
    calls = [
        lambda each, key, value: each.__setitem__(key, value),
        lambda each, key, value: each.setdefault(key, value),
        lambda each, key, value: each.update({key: value, "b": 2}),
        lambda each, key, value: each.pop(key, value),
        lambda each, key, value: each.pop(key),
        lambda each, key, value: each.__delitem__(key),
        lambda each, key, value: (key in each, each.get(key, value), each.get(True), each.get(b"1")),
        lambda each, key, value: each[key],
    ]
    for _ in range(150):
        call, arguments = rng.choice(calls), (rng.choice(["", "1", 1, -2, 10]), rng.choice(VALUES))
        assert repr(outcome(call, store, *arguments)) == repr(outcome(call, model, *arguments))
        if rng.random() < 0.05 and model:
            key, value = store.popitem()
            assert model.pop(key) == value
        elif rng.random() < 0.02:
            store.clear()
            model.clear()
        assert (store, model, len(store), bool(store)) == (model, store, len(model), bool(model))
        assert list(store.items()) == list(zip(store, store.values(), strict=True))
    other = ORMap("b")
    for update in rng.sample(updates * 2, 2 * len(updates)):
        other.merge(update)
    assert other.state() == store.state()


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_json_value_arrives_with_its_type(value):
    register, elements, items = LWWRegister(1), ORSet(1), ORMap(1)
    register.set(value)
    elements.add(value)
    items["key"] = value
    arrived = [type(each)(2) for each in (register, elements, items)]
    for target, source in zip(arrived, (register, elements, items), strict=True):
        target.merge(source.state())
        assert target.value == source.value
        # The release that reads only strings rejects any other tag.
        assert msgspec.msgpack.decode(source.state())[0].endswith("/2") != isinstance(value, str)
    assert json.dumps([arrived[0].value, *arrived[1].value, arrived[2]["key"]]) == json.dumps([value] * 3)
    assert value in arrived[1]


def test_equal_elements_added_concurrently_are_one():
    one, two = ORSet(1), ORSet(2)
    one |= [1, "1", {"a": 1, "b": [0]}]
    two |= [True, {"b": [False], "a": 1.0}]
    one.merge(two)
    two.merge(one)
    assert (len(one), repr(list(one))) == (3, repr(list(two)))


def test_values_are_copied_in():
    items, elements, value = ORMap(1), ORSet(1), [[1]]
    items["key"] = value
    elements.add(value)
    value[0].append(2)
    assert [items["key"]] == list(elements) == [[[1]]]


def test_what_json_would_change_is_rejected():
    cycle = []
    cycle.append(cycle)
    items, elements = ORMap(1), ORSet(1)
    for value in (float("nan"), [float("inf")], (1,), {1: 2}, {1}, b"", "\ud800", cycle, object()):
        for call in (elements.add, LWWRegister(1).set, lambda value: items.set("key", value)):
            with pytest.raises((TypeError, ValueError)):
                call(value)
        assert value not in elements
    for key in (True, 1.0, None, b"key"):
        with pytest.raises(TypeError, match="key must be"):
            items[key] = 1
    assert (items.state(), elements.state()) == (ORMap(2).state(), ORSet(2).state())


@pytest.mark.parametrize("kind", KINDS)
def test_replica_merges_with_itself_and_with_no_other_type(kind):
    replica = kind("a")
    assert not replica.value
    write(replica, "key", 1)
    state = replica.state()
    replica.merge(replica)
    for other in set(KINDS) - {kind}:
        assert kind(1) != other(1)
        with pytest.raises(ValueError, match="cannot merge"):
            replica.merge(other(1))
    assert replica.value
    assert replica.state() == state
    assert {replica: "still a key"}[replica]


@pytest.mark.parametrize("kind", KINDS)
def test_damaged_state_is_rejected_or_readable(kind):
    source = kind(1)
    write(source, 12, 34)
    state = source.state()
    for at in range(len(state)):
        for byte in (0, 1, 0x7B, 0xC0, 0xFF):
            target = kind(2)
            try:
                target.merge(state[:at] + bytes([byte]) + state[at + 1 :])
            except ValueError:
                assert target.state() == kind(2).state()
            repr(target)


@pytest.mark.parametrize("kind", [PNCounter, LWWRegister, ORMap])
@pytest.mark.parametrize("earlier_writes", [1, 2])
def test_reused_id_of_a_sole_writer_is_reported(kind, earlier_writes):
    before, after = kind(1, sole_writer=True), kind(1, sole_writer=True)
    for _ in range(earlier_writes):
        write(before, "key", 1)
    write(after, "key", 5)
    state = after.state()
    with pytest.raises(ValueError, match="ID 1 was used"):
        after.merge(before)
    assert after.state() == state


@pytest.mark.parametrize("node", [1, -1, 1 << 40, "a"])
def test_state_of_a_sole_writer_does_not_grow_with_its_restarts(node):
    states = [PNCounter(node).state()]
    for _ in range(20):
        counter = PNCounter(node, sole_writer=True)
        counter.merge(states[-1])
        counter.increment()
        states.append(counter.state())
    assert (counter.value, len(states[-1])) == (20, len(states[1]))


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy, lambda each: pickle.loads(pickle.dumps(each))])
def test_copy_is_an_independent_replica(copied):
    original = PNCounter("a", seed=1)
    original.increment()
    twin = copied(original)
    twin.increment(10)
    original.increment(100)
    assert (int(original), int(twin), twin.node) == (101, 11, "a")
    original.merge(twin)
    assert original.value == 111


def test_clock_orders_concurrent_writes_and_a_seed_fixes_the_state():
    def run():
        early, late = ORMap("a", clock=lambda: 1, seed=0), ORMap("b", clock=lambda: 2, seed=0)
        late["concurrent"] = late["seen"] = "late"
        early["concurrent"] = "early"
        early.merge(late)
        early["seen"] = "early"
        late.merge(early)
        assert late == {"concurrent": "late", "seen": "early"}
        return late.state()

    assert run() == run()


@pytest.mark.slow
def test_threads_lose_no_update_while_stores_replicate_to_each_other():
    counter = PNCounter("a")
    stores = [
        EventualStore(node, lambda update, node=node: stores[1 - node].merge(update)) for node in (0, 1)
    ]

    def work(number):
        counter.increment()
        stores[number % 2].setdefault(number, number)
        return stores[0].value, counter.state()

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(work, range(100)))
    finally:
        sys.setswitchinterval(interval_s)
    assert counter.value == 100
    assert stores[0].value == stores[1].value == {number: number for number in range(100)}


@pytest.mark.parametrize("node", [0, "8001", "a"])
def test_vector_time_is_a_json_value_whatever_its_node_ids(node):
    time, store = VectorClock(node).increment(), ORMap("a")
    store["key"] = {"written": time}
    assert store["key"] == {"written": time}


async def send_later(update):
    raise AssertionError("nothing awaits this")


def test_store_rejects_a_replicate_function_that_would_never_run():
    with pytest.raises(TypeError, match="create_task"):
        EventualStore("a", send_later)
    with pytest.raises(TypeError, match="create_task"):
        EventualStore("a", lambda update: send_later(bytes(update))).write("key", 1)
