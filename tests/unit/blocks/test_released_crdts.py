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
        assert (replica.state().hex(), loaded.state().hex(), loaded) == (state, state, replica)
    unpickled = pickle.loads(bytes.fromhex(recorded["pickle"]))
    assert (unpickled.state(), unpickled) == (replicas[1].state(), replicas[1])
