"""Print the bytecodes per command: `python -m benchmarks.cost [--files N] [--json]`."""

import argparse
import json
from collections import Counter

from benchmarks.cost.workloads import measure


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cost", description=__doc__)
    parser.add_argument("--files", type=int, default=0, metavar="N", help="also list the N costliest files")
    parser.add_argument("--json", action="store_true", help="print the totals as JSON")
    options = parser.parse_args()
    results = measure()
    totals = {name: round(sum(by_file.values())) for name, by_file in results.items()}
    if options.json:
        print(json.dumps(totals))
        return
    for name, by_file in results.items():
        print(f"{name:<30}{totals[name]:>8,}")
        for file, count in Counter(by_file).most_common(options.files):
            print(f"{count:>38,.0f}  {file.rpartition('/comity/')[2]}")


if __name__ == "__main__":
    main()
