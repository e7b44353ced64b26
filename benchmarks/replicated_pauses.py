"""The `pauses` benchmark of `benchmarks.replicated`: what a large snapshot costs the callers of one copy."""

import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import comity
from comity.blocks import ReplicatedObject
from comity.blocks.replicated.values import Codec

CALL_INTERVAL_S = 0.02


@dataclass
class Order:
    """A record of about 120 bytes."""

    number: int
    customer: str
    item: str
    quantity: int
    price: float
    note: str


class Shop:
    """The replicated class."""

    def __init__(self) -> None:
        self.visits = 0
        self.orders: dict[int, Order] = {}

    def fill(self, count: int) -> None:
        """Create the orders."""
        self.orders = {
            n: Order(n, f"customer-{n}", f"item-{n % 99}", 1, 9.5, f"{n:20}") for n in range(count)
        }

    def visit(self) -> None:
        """Make a small change."""
        self.visits += 1


def pauses(orders: int) -> None:
    """Print the longest read and write during a snapshot, and the memory of the copy and its node."""
    with (
        tempfile.TemporaryDirectory(prefix="comity-bench-") as directory,
        comity.open(directory) as store,
        ThreadPoolExecutor(3) as pool,
    ):
        copy = ReplicatedObject(Shop, store, timeout_s=55)
        with copy as shop:
            shop.fill(orders)
            before_mib, began_s = _memory_mib("VmRSS"), time.process_time()
            snapshot = pool.submit(copy.snapshot)
            callers = [pool.submit(_longest, call, snapshot) for call in (lambda: shop.visits, shop.visit)]
            read, write = (each.result() for each in callers)
            snapshot.result()
            costs = f"{time.process_time() - began_s:.1f} | {before_mib} | {_memory_mib('VmHWM')}"
    state = Shop()
    state.fill(orders)
    print("| State MB | Longest read s (CPU) | Longest write s (CPU) | CPU s | MiB before | Peak MiB |")
    print("|---|---|---|---|---|---|")
    print(f"| {len(Codec(Shop).encode(state)) / 1e6:.0f} | {read} | {write} | {costs} |")


def _longest(call: Callable[[], object], snapshot: Future[None]) -> str:
    """Repeat a call until the snapshot ends. Return the most time, and CPU time of the process, for one."""
    elapsed_s = cpu_s = 0.0
    while True:
        began_s, began_cpu_s = time.monotonic(), time.process_time()
        call()
        elapsed_s = max(elapsed_s, time.monotonic() - began_s)
        cpu_s = max(cpu_s, time.process_time() - began_cpu_s)
        if snapshot.done():
            return f"{elapsed_s:.2f} ({cpu_s:.2f})"
        time.sleep(CALL_INTERVAL_S)


def _memory_mib(name: str) -> int:
    status = Path("/proc/self/status").read_text(encoding="utf-8")
    return int(status.partition(f"{name}:")[2].split()[0]) // 1024
