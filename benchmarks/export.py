"""The time and the peak memory of `comity export` as the data grows.

Run it with `python -m benchmarks.export [KEYS ...]`. The default sizes are 100,000 and 1,000,000 keys.
"""

from __future__ import annotations

import os
import sys
import time

from benchmarks.systems import Comity

BATCH_KEYS = 5000
VALUE = b"v" * 32


def measure_export(address: str, path: str) -> tuple[float, float, int]:
    """Return the elapsed and CPU seconds of an export, and its peak resident memory in MB on Linux."""
    began_s = time.perf_counter()
    command = [sys.executable, "-m", "comity", "export", path, "--url", address]
    _, status, usage = os.wait4(os.posix_spawn(sys.executable, command, os.environ), 0)
    if status:
        raise RuntimeError("the export failed")
    return time.perf_counter() - began_s, usage.ru_utime + usage.ru_stime, usage.ru_maxrss >> 10


def main(sizes: list[int]) -> None:
    """Fill a cluster to each size in turn, and export it."""
    with Comity() as comity:
        comity.start()
        leader, filled = comity.cluster.wait_leader(), 0
        with leader.client() as client:
            for size in sorted(sizes):
                for first in range(filled, size, BATCH_KEYS):
                    client.mset({f"key:{n}": VALUE for n in range(first, min(size, first + BATCH_KEYS))})
                filled, path = size, str(comity.cluster.directory / "dump.rdb")
                seconds, cpu_s, peak_mb = measure_export(leader.endpoint.redis_address, path)
                print(f"{size:>10,} keys: {seconds:.1f} s, {cpu_s:.1f} s of CPU, {peak_mb} MB", flush=True)


if __name__ == "__main__":
    main([int(word) for word in sys.argv[1:]] or [100_000, 1_000_000])
