"""The CRDTs against a model that keeps every operation, with seeded merges and restarts."""

import random

import pytest

from comity.blocks.crdts import LWWRegister, ORMap, ORSet, PNCounter


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", [PNCounter, LWWRegister, ORSet, ORMap])
def test_replicas_follow_the_model_and_converge(kind, seed):
    rng = random.Random(seed)
    replicas = {node: kind(node) for node in (1, 2, 3)}
    written, removed = ({node: frozenset() for node in replicas} for _ in range(2))
    sent = []
    for step in range(-75, 75):
        node, key = rng.randint(1, 3), "" if kind is LWWRegister else rng.choice(["", "a", "é"])
        replica, action = replicas[node], rng.choice(["write", "discard", "merge", "restart"])
        sent.append((replica.state(), written[node], removed[node]))
        seen = {each for each in written[node] if each[0] == key}
        if action == "restart":
            replicas[node] = kind(node)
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
