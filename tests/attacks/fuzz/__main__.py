"""python -m tests.attacks.fuzz --port redis|peer|admin|all --minutes 10 --seed N"""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.attacks.fuzz.attacker import PORTS
from tests.attacks.fuzz.trial import trial


def main() -> int:
    """Run each attacker against a fresh cluster, and return 1 if any problem was found."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.attacks.fuzz", description="Attack the ports of a cluster under load."
    )
    parser.add_argument("--port", choices=(*PORTS, "all"), default="all")
    parser.add_argument("--minutes", type=float, default=1.0, help="for each attacker; the peer port has two")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    found = 0
    for attacker in [
        kind for port, kinds in PORTS.items() if options.port in {port, "all"} for kind in kinds
    ]:
        with tempfile.TemporaryDirectory() as directory, trial(Path(directory)) as cluster:
            problems = cluster.attack((attacker,), 60 * options.minutes, options.seed, print)
        print("\n".join(problems) or f"{attacker}: every node lives, and serves what it promised")
        found += len(problems)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
