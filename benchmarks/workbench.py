"""Measure the workbench's message throughput: python -m benchmarks.workbench [--seconds 4].

Three processes pass messages around a ring while clients send echo requests. Each message is read from a
pipe, validated, routed and written to another pipe, and counts once. The nodes do minimal work, so that the
workbench is the bottleneck.
"""

import argparse
import time
from pathlib import Path
from typing import Any

from comity.workbench import Settings, run

CASES: dict[str, tuple[int, dict[str, Any]]] = {
    "3 in flight": (1, {}),
    "300 in flight": (100, {}),
    "3,000 in flight": (1000, {}),
    "3,000, exponential delays of 2 ms": (1000, {"latency_ms": 2, "distribution": "exponential"}),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4)
    seconds = parser.parse_args().seconds
    node = Path(__file__).with_name("workbench_node.py")
    print(f"{'':36}{'messages/s':>18}{'CPU µs/message':>18}")
    for name, (tokens, options) in CASES.items():
        began = time.process_time()
        result = run([node, str(tokens)], "echo", Settings(seconds=seconds, faults=(), **options))
        used, messages = time.process_time() - began, result.figures["messages"]
        assert result.valid, result
        print(f"{name:36}{messages / result.figures['seconds']:18,.0f}{used / messages * 1e6:18.1f}")


if __name__ == "__main__":
    main()
