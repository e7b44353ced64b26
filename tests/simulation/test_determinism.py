"""A simulation case runs identically in any process and with any PYTHONHASHSEED."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from comity.protocols import load

SCRIPT = """
import json, sys
from comity.simulator.generate import case_of, run_case
from comity.simulator.settings import encode_case
from hashlib import blake2b
found = {}
for protocol, seed, nodes in json.loads(sys.argv[1]):
    case = case_of(seed, nodes=nodes, duration_ms=3000, protocol=protocol)
    result = run_case(case)
    found[f"{protocol} {seed} {nodes}"] = [
        blake2b(encode_case(case)).hexdigest(), result.trace_hash, result.events, result.operations
    ]
print(json.dumps(found))
"""


def run_with(hash_seed: str, cases: list[tuple[str, int, int]]) -> dict[str, list[object]]:
    output = subprocess.run(
        [sys.executable, "-c", SCRIPT, json.dumps(cases)],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    found: dict[str, list[object]] = json.loads(output)
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "nodes"), [(3, 3), pytest.param(11, 5, marks=pytest.mark.soak)])
def test_trace_is_independent_of_process_and_hash_seed(seed: int, nodes: int) -> None:
    cases = [(protocol, seed, nodes) for protocol in sorted(load())]
    first, second = run_with("1", cases), run_with("4242", cases)
    assert len(first) == len(cases)
    assert first == second


def test_different_seeds_give_different_traces() -> None:
    from comity.simulator.generate import case_of, run_case

    hashes = {run_case(case_of(seed, nodes=3, duration_ms=1000)).trace_hash for seed in (1, 2, 3)}
    assert len(hashes) == 3
