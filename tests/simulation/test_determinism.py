"""A simulation case runs identically in any process and with any PYTHONHASHSEED."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence

import pytest
from tests.support.memory_client import Client, started

from comity.protocols import load

SCRIPT = """
import gc, json, sys
gc.set_threshold(50_000)
from comity.simulator.campaign import Plan
from comity.simulator.extension import extended_by
from comity.simulator.generate import run_case
from comity.simulator.settings import encode_case
from comity_selftest import SUITE
from hashlib import blake2b
found = {}
for plan, seed in json.loads(sys.argv[1]):
    with extended_by(SUITE):
        case = Plan(**plan).case(seed)
        result = run_case(case)
    found[f"{plan} {seed}"] = [
        blake2b(encode_case(case)).hexdigest(), result.trace_hash, result.events, result.operations
    ]
print(json.dumps(found))
"""


def run_with(hash_seed: str, cases: list[tuple[dict[str, object], int]]) -> dict[str, list[object]]:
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
    cases = [({"protocol": name, "nodes": nodes, "duration_ms": 3000}, seed) for name in sorted(load())]
    first, second = run_with("1", cases), run_with("4242", cases)
    assert len(first) == len(cases)
    assert first == second


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seeds", [(5,), range(30)])
@pytest.mark.parametrize("plan", [{"feeds": True, "searches": True, "duration_ms": 3000}, {}])
def test_generated_trace_is_independent_of_process_and_hash_seed(plan, seeds: Sequence[int]) -> None:
    cases = [({"only": "generated", **plan}, seed) for seed in seeds]
    assert run_with("1", cases) == run_with("2", cases)


def test_different_seeds_give_different_traces() -> None:
    from comity.simulator.generate import case_of, run_case

    hashes = {run_case(case_of(seed, nodes=3, duration_ms=1000)).trace_hash for seed in (1, 2, 3)}
    assert len(hashes) == 3


def test_keys_that_a_script_has_read_are_invalidated_in_a_fixed_order() -> None:
    cluster, keys = started(1), [b"key%d" % number for number in range(10)]
    Client(cluster)("CONFIG SET tracking-table-max-keys 1")
    script = "for _, key in ipairs(KEYS) do redis.call('GET', key) end"
    connection = cluster.connect(1)
    cluster.send(1, connection, ("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("EVAL", script, 10, *keys))
    cluster.run(50)
    assert [line for line in cluster.received(1, connection).split() if line in keys] == keys[:-1]
