"""The time and peak memory of `comity import` from a running Redis, for several numbers of keys."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from contextlib import ExitStack

import redis

from benchmarks.load import VALUE_BYTES
from benchmarks.systems import Comity, Redis

FILL_KEYS = 10_000


def measure(keys: int) -> tuple[float, float]:
    """Return the seconds and the peak MiB of an import of `keys` strings into a new one-node cluster."""
    with ExitStack() as stack:
        source = stack.enter_context(Redis())
        source.start()  # It must hold its port before the cluster chooses free ones.
        target = stack.enter_context(Comity(nodes=1))
        target.start()
        with redis.Redis("127.0.0.1", source.port) as client:
            for first in range(0, keys, FILL_KEYS):
                numbers = range(first, min(first + FILL_KEYS, keys))
                client.mset({f"key:{number}": os.urandom(VALUE_BYTES) for number in numbers})
        endpoint = target.cluster.wait_leader().endpoint
        command = [sys.executable, "-m", "comity", "import", f"redis://127.0.0.1:{source.port}"]
        command += ["--url", f"{endpoint.host}:{endpoint.redis_port}"]
        began = time.perf_counter()
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise RuntimeError(f"the import of {keys:,} keys failed")
        return time.perf_counter() - began, usage.ru_maxrss / (1 << 20 if sys.platform == "darwin" else 1024)


def main() -> None:
    """Print one line for each number of keys."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.importing", description=__doc__)
    parser.add_argument("keys", type=int, nargs="*", default=[100_000, 1_000_000])
    for keys in parser.parse_args().keys:
        seconds, mebibytes = measure(keys)
        print(f"{keys:>10,} keys: {seconds:.1f} s, {mebibytes:.0f} MiB", flush=True)


if __name__ == "__main__":
    main()
