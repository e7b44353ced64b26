"""Sole writers of strings with integer IDs get the values and bytes that the code of 109c340b gave them.

That code wrote `released_crdts.json`: each step has a time, a replica, a call and the value after it.
"""

import contextvars
import itertools
import json
import pickle
import time
from pathlib import Path

import pytest

from comity import blocks
from comity.blocks._logged_call import LOGGED_CALL

RECORDED = json.loads((Path(__file__).parent / "released_crdts.json").read_text())


@pytest.mark.parametrize("name", RECORDED)
def test_program_behaves_as_released(name, monkeypatch):
    kind, recorded = getattr(blocks, name), RECORDED[name]
    replicas = {node: kind(node, sole_writer=True) for node in (1, 2, 3)}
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


def test_logged_call_that_makes_a_replica_with_a_clock_replays_to_the_released_state():
    def state(**options):
        replica = blocks.ORSet(1, clock=lambda: 5.0, **options)
        replica.add("a")
        return replica.state()

    logged = contextvars.copy_context()
    logged.run(LOGGED_CALL.set, itertools.count())
    assert logged.run(state) == state(sole_writer=True)
