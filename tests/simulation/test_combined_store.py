"""An etcd store beside Redis clients, imports, standbys and restores. `test_mutants` shows that the checks
can fail.
"""

import json
import os
import subprocess
import sys
from collections import Counter

import pytest
from msgspec.structs import replace

from comity.keyspaces import spared
from comity.simulator.generate import run_case
from comity.simulator.settings import decode_case, encode_case
from comity_selftest.combined.plan import STORE_SEEDS, combined_case

REACHED = (
    *("write", "lease", "resumed watch", "compacted watch"),
    *("compaction at the current revision", "event in its grace"),
    *("keys that a clean-up found", "keys that an import replaced", "rejected imports"),
    *("points with leases", "promotions with leases", "promotions beside writers"),
    *("restored keyspaces with leases", "restored clusters with leases"),
)


def with_both_tools(mixed=False):
    """Yield the cases that have a standby, and an import unless they have an upgrade."""
    for seed in range(200):
        case = combined_case(seed, mixed)
        if (store := case.combined.store) and store.standby_ms and (store.import_ms or mixed):
            yield replace(case, is_strict=True)


def run(case):
    simulations = []
    result = run_case(case, simulations.append)
    assert result.violation is None, case.seed
    return simulations[0], result


def test_first_seeds_pass_and_reach_every_state():
    """More seeds follow until all states have been reached."""
    counts = Counter()
    for case, _ in zip(with_both_tools(), range(8), strict=False):
        counts += run(case)[0].store.counts
        if not (missing := [name for name in REACHED if not counts[name]]):
            break
    assert missing == []


def test_store_of_the_previous_release_is_carried_and_then_reserved():
    simulation, result = run(next(with_both_tools(mixed=True)))
    assert {"upgrade", "downgrade", "finalize"} <= result.faults.keys()
    assert simulation.store.counts["promotions"] == simulation.store.counts["restored clusters"] == 1
    catalogue = simulation.cluster.leader().host.metadata_group.catalogue
    assert spared.reserved_in(catalogue) == ("etcd",)


def test_saved_case_with_tools_has_the_same_trace_in_another_process(tmp_path):
    case = next(with_both_tools())
    assert decode_case(encode_case(case)) == case
    (file := tmp_path / "case.json").write_bytes(encode_case(case))
    command = [sys.executable, "-m", "comity_selftest", "--replay", file, "--json"]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": "7"})
    assert json.loads(output)["trace_hash"] == run_case(case).trace_hash


def test_store_only_adds_to_the_plan_of_a_seed():
    for seed in range(20):
        case, plain = combined_case(seed), combined_case(seed, may_have_store=False)
        actions = case.combined.actions[: len(plain.combined.actions)]
        assert replace(case, combined=replace(case.combined, actions=actions, store=None)) == plain


@pytest.mark.soak
@pytest.mark.parametrize("seed", [each for each in range(300) if each % 5 in STORE_SEEDS])
def test_seed_passes(seed):
    assert run(replace(combined_case(seed), is_strict=True))[0].store.counts["write"] > 0
