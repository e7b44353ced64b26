"""Runs a range of seeds, and exits with 1 if any fails."""

import argparse
import gc
import sys
import time

from tests.simulation.one_server.plan import STAGES, plan_of
from tests.simulation.one_server.run import run_seed

parser = argparse.ArgumentParser(prog="python -m tests.simulation.one_server", description=__doc__)
parser.add_argument("first", type=int)
parser.add_argument("count", type=int, nargs="?", default=1)
parser.add_argument("--only", nargs="+", default=(), choices=[kind.name for each in STAGES for kind in each])
options = parser.parse_args()

gc.freeze()
failed = {}
for seed in range(options.first, options.first + options.count):
    began_s = time.process_time()
    result = run_seed(seed, options.only)
    print(
        f"seed {seed}: {result.simulated_ms} ms in {time.process_time() - began_s:.1f} s of CPU", flush=True
    )
    if violation := result.violation:
        failed.setdefault(violation.kind, []).append(seed)
        print(f"  {violation.kind} at {violation.time_ms} ms: {violation.detail}", flush=True)
if options.count == 1:
    print(plan_of(options.first), result.operations, sep="\n")
print(f"{sum(map(len, failed.values()))} of {options.count} seeds failed: {failed}")
sys.exit(bool(failed))
