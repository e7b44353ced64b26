"""The time and peak memory of `comity import` and `comity export` as the data grows tenfold.

The node has small caches and a short log, so that both sizes exceed them. Otherwise its memory would grow
only because they fill up.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import redis

from benchmarks.load import VALUE_BYTES
from benchmarks.machine import cpu_seconds, peak_resident_bytes
from benchmarks.systems import Comity, Redis

TRANSFERS = ("file import", "live import", "export")
FILL_KEYS = 10_000
POLL_S = 0.02
NODE_SETTINGS = """
cache_bytes = "4mb"
block_cache_bytes = "4mb"

[bounds]
flush_bytes = "2mb"
unflushed_bytes = "8mb"
segment_bytes = "4mb"
log_bytes = "16mb"
"""


def run(keys: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Return each transfer's figures for a tenth of `keys` and for `keys`, and the ratios between them."""
    results: dict[str, Any] = {name: {} for name in TRANSFERS}
    for size, count in (("small", keys // 10), ("large", keys)):
        for name, cost in _transfers(count):
            results[name][size] = cost
            log(
                f"  {name}, {count:,} keys: {cost['seconds']:.1f} s, {cost['cpu_s']:.1f} s of CPU, "
                f"tool {cost['tool_mib']:.0f} MiB, node {cost['node_mib']:.0f} MiB"
            )
    for sizes in results.values():
        sizes["ratio"] = {name: sizes["large"][name] / small for name, small in sizes["small"].items()}
    return results


def _transfers(keys: int) -> Iterator[tuple[str, dict[str, float]]]:
    """Yield the name and the cost of each transfer. Each one has a newly started node."""
    with Redis() as source:
        source.start()
        _fill_and_save(source, keys)
        settings = source.directory / "comity.toml"
        settings.write_text(NODE_SETTINGS)
        with _empty_node(settings) as comity:
            yield "file import", _measure(comity, keys, "import", str(source.directory / "dump.rdb"))
            comity.cluster.nodes[0].stop()
            comity.start()
            yield "export", _measure(comity, keys, "export", str(comity.directory / "export.rdb"))
        with _empty_node(settings) as comity:
            yield "live import", _measure(comity, keys, "import", f"redis://127.0.0.1:{source.port}")


def _fill_and_save(source: Redis, keys: int) -> None:
    with redis.Redis("127.0.0.1", source.port, socket_timeout=120) as client:
        client.config_set("appendonly", "no")
        client.config_set("rdbcompression", "no")  # The values are random.
        for first in range(0, keys, FILL_KEYS):
            numbers = range(first, min(first + FILL_KEYS, keys))
            client.mset({f"key:{number:010d}": os.urandom(VALUE_BYTES) for number in numbers})
        client.save()


@contextmanager
def _empty_node(settings: Path) -> Iterator[Comity]:
    with Comity(nodes=1, options=["--config", str(settings)]) as comity:
        comity.start()
        yield comity


def _measure(comity: Comity, keys: int, *words: str) -> dict[str, float]:
    """Run a command of comity against the node, and check that it transfers `keys` keys."""
    node, (node_pid,) = comity.cluster.wait_leader(), comity.pids()
    command = [sys.executable, "-m", "comity", *words, "--json", "--url", node.endpoint.redis_address]

    def used_cpu_s() -> float:
        times = os.times()
        return cpu_seconds([node_pid]) + times.children_user + times.children_system

    began_s, began_cpu_s, tool_bytes = time.perf_counter(), used_cpu_s(), 0
    with subprocess.Popen(command, stdout=subprocess.PIPE) as tool:
        # The `ru_maxrss` of a child would include the memory of this process.
        while tool.poll() is None:
            tool_bytes = max(tool_bytes, peak_resident_bytes(tool.pid))
            time.sleep(POLL_S)
        output, _ = tool.communicate()
    cost = {
        "seconds": time.perf_counter() - began_s,
        "cpu_s": used_cpu_s() - began_cpu_s,
        "tool_mib": tool_bytes / 2**20,
        "node_mib": peak_resident_bytes(node_pid) / 2**20,
    }
    if tool.returncode:
        raise RuntimeError(f"comity {words[0]} exited with code {tool.returncode}")
    result = json.loads(output)
    reported = sum(result["keys_by_database"].values()) if words[0] == "export" else result["keys"]
    with node.client() as client:
        stored = client.dbsize()
    if not reported == stored == keys:
        raise RuntimeError(f"of {keys} keys, comity {words[0]} reported {reported} and the node has {stored}")
    return cost
