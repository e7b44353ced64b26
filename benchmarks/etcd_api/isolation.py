"""How long other clients wait during heavy uses of etcd's API, and how much memory these take."""

import time
from contextlib import closing
from pathlib import Path

from benchmarks.etcd_api.burdens import Burdens
from benchmarks.etcd_api.bystanders import Bystander, etcd_calls, redis_calls, watch_calls
from benchmarks.etcd_api.servers import Fronts
from benchmarks.machine import peak_resident_bytes
from comity.units import MIB

MEMORY_BUDGET_BYTES = 512 * MIB
MAX_WAIT_MS = 250
BURDENS = {
    "idle": Burdens.idle,
    "slow-watcher": Burdens.slow_watcher,
    "large-lease": Burdens.large_lease,
    "revoke": Burdens.revoke,
    "oversized": Burdens.oversized,
    "fill": Burdens.fill,
    "list": Burdens.list_in_pages,
    "list-keys": Burdens.list_keys,
}
NEEDS = {"revoke": "large-lease", "list": "fill", "list-keys": "fill"}
"""The row that prepares another."""


def take_peak(pid: int) -> int:
    """Return the peak of a process's resident memory since the last call."""
    peak = peak_resident_bytes(pid)
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return peak


def disturb(names: list[str], store_bytes: int) -> list[str]:
    """Print the rows, and return the limits that they miss. Filling the store may make others wait."""
    missed = []
    with Fronts(MEMORY_BUDGET_BYTES) as comity:
        comity.start()
        nodes, front = [node.pid or 0 for node in comity.cluster.nodes], comity.fronts[0].pid or 0
        with (
            closing(Bystander(redis_calls, comity.redis_addresses())) as redis_client,
            closing(Bystander(etcd_calls, comity.endpoint)) as etcd_client,
            closing(Bystander(watch_calls, comity.endpoint)) as watcher,
            closing(Burdens(comity.endpoint, store_bytes)) as burdens,
        ):
            print(f"Others' longest waits, and peak memory; a node has {MEMORY_BUDGET_BYTES // MIB} MiB\n")
            print("| Row | Load | Seconds | Redis ms | etcd ms | Watch ms | Errors | Node MiB | Front MiB |")
            print("|---|---|--:|--:|--:|--:|--:|--:|--:|")
            others = redis_client, etcd_client, watcher
            for name in names:
                for each in others:
                    each.take()
                began = time.monotonic()
                cells: list[object] = [name, BURDENS[name](burdens), round(time.monotonic() - began)]
                waits = [each.take() for each in others]
                errors, node_bytes = sum(each.errors for each in waits), max(map(take_peak, nodes))
                cells += [round(each.longest_ms) for each in waits]
                cells += [errors, node_bytes // MIB, take_peak(front) // MIB]
                print(f"| {' | '.join(map(str, cells))} |", flush=True)
                if name != "fill" and max(each.longest_ms for each in waits) > MAX_WAIT_MS:
                    missed.append(f"{name}: another client waited over {MAX_WAIT_MS} ms")
                if errors:
                    missed.append(f"{name}: other clients got {errors} errors")
                if node_bytes > MEMORY_BUDGET_BYTES:
                    missed.append(f"{name}: a node exceeded its memory budget")
    print()
    return missed
