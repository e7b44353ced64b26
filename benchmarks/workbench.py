"""How many messages the workbench carries: python -m benchmarks.workbench [--seconds 4].

Three processes pass messages round a ring while clients ask for echoes. Each message is read from a pipe,
checked, routed and written to another pipe, and counts once. The nodes do as little as they can, so that the
workbench is what is measured.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import Any

from comity.workbench import Settings, run

CASES: dict[str, tuple[int, dict[str, Any]]] = {
    "3 under way": (1, {}),
    "300 under way": (100, {}),
    "3,000 under way": (1000, {}),
    "3,000, exponential delays of 2 ms": (1000, {"latency_ms": 2, "distribution": "exponential"}),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4)
    seconds = parser.parse_args().seconds
    node = Path(__file__).with_name("workbench_node.py")
    print(f"{'':36}{'messages a second':>18}{'CPU µs a message':>18}")
    for name, (tokens, options) in CASES.items():
        began = time.process_time()
        result = run([node, str(tokens)], "echo", Settings(seconds=seconds, **options))
        used, messages = time.process_time() - began, result.figures["messages"]
        assert result.valid, result
        print(f"{name:36}{messages / result.figures['seconds']:18,.0f}{used / messages * 1e6:18.1f}")


if __name__ == "__main__":
    main()
