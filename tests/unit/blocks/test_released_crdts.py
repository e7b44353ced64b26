"""Programs with strings and integer IDs get the values and bytes that the code of 109c340b gave them.

That code wrote `released_crdts.json`: each step has a time, a replica, a call and the value after it.
"""

import json
import pickle
import time
from pathlib import Path

import pytest

from comity import blocks

RECORDED = json.loads((Path(__file__).parent / "released_crdts.json").read_text())


@pytest.mark.parametrize("name", RECORDED)
def test_program_behaves_as_released(name, monkeypatch):
    kind, recorded = getattr(blocks, name), RECORDED[name]
    replicas = {node: kind(node) for node in (1, 2, 3)}
    for now_ns, node, method, arguments, value in recorded["steps"]:
        monkeypatch.setattr(time, "time_ns", lambda now_ns=now_ns: now_ns)
        given = [replicas[arguments[0]].state()] if method == "merge" else arguments
        getattr(replicas[node], method)(*given)
        found = replicas[node].value
        assert json.dumps(sorted(found) if name == "ORSet" else found) == json.dumps(value)
    for replica, state in zip(replicas.values(), recorded["states"], strict=True):
        loaded = kind("reader")
        loaded.merge(bytes.fromhex(state))
        assert (replica.state().hex(), loaded.state().hex(), loaded.value) == (state, state, replica.value)
    unpickled = pickle.loads(bytes.fromhex(recorded["pickle"]))
    assert (unpickled.state(), unpickled.value) == (replicas[1].state(), replicas[1].value)


@pytest.mark.parametrize("name", RECORDED)
def test_replicas_with_equal_values_stay_distinct(name):
    one, two = replicas = [getattr(blocks, name)(node) for node in (1, 2)]
    assert [each.node for each in replicas if each != one] == [2]
    assert (replicas.index(two), len({one, two})) == (1, 2)


@pytest.mark.parametrize("kind", [blocks.PNCounter, blocks.LWWRegister])
def test_counter_and_register_are_true_whatever_their_value(kind):
    replica = kind(1)
    assert (replica or kind(2)) is replica
    assert replica not in (None, 0)
