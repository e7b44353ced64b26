"""The CPU time of calls and reads of a replicated object in one process, for a small and a large state.

python benchmarks/replicated_costs.py   run it with the Python of each release that is to be compared
"""

import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

import comity
from comity.blocks import ReplicatedObject, read_only

SIZES = (10, 10_000)
ROUNDS = 5
ROUND_S = 0.06


@dataclass
class Account:
    """A record."""

    balance: int = 0
    tags: list[str] = field(default_factory=lambda: ["new"])


class Bank:
    """An object with records."""

    def __init__(self, size: int = 0) -> None:
        self.accounts = {number: Account() for number in range(size)}
        self.limits = defaultdict(int, dict.fromkeys(range(size), 1))

    def deposit(self, number: int) -> int:
        """Write."""
        self.accounts[number].balance += 1
        return self.accounts[number].balance

    @read_only
    def available(self, number: int) -> int:
        """Read a number."""
        return self.accounts[number].balance + self.limits[number]

    @read_only
    def account(self, number: int) -> Account:
        """Read a record."""
        return self.accounts[number]


def cost_us(action: Callable[[], object]) -> float:
    """Return the CPU time of an action in the cheapest of several rounds."""
    costs = []
    for _ in range(ROUNDS):
        count, began_s = 0, time.process_time()
        while (used_s := time.process_time() - began_s) < ROUND_S:
            action()
            count += 1
        costs.append(used_s / count * 1e6)
    return min(costs)


def measure(store: comity.Embedded, size: int) -> None:
    """Print the costs for a state with `size` items."""
    initial = {number: [1, 2, 3] for number in range(size)}
    with (
        ReplicatedObject(Bank, store, f"bank-{size}", initial=Bank(size)) as bank,
        ReplicatedObject(dict[int, list[int]], store, f"carts-{size}", initial=initial) as carts,
    ):
        actions: dict[str, Callable[[], object]] = {
            "call": lambda: bank.deposit(5),
            "read a number": lambda: bank.available(5),
            "read a record": lambda: bank.account(5),
            "read all records": lambda: bank.accounts,
            "assign an item": lambda: carts.__setitem__(5, [1, 2, 3]),
            "read an item": lambda: carts[5],
            "read all items": carts.values,
        }
        for name, action in actions.items():
            print(f"| {name} | {size:,} | {cost_us(action):,.0f} |", flush=True)


def main() -> None:
    """Print a table."""
    print("| Action | Items | CPU µs |\n|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="comity-bench-") as directory, comity.open(directory) as store:
        for size in SIZES:
            measure(store, size)


if __name__ == "__main__":
    main()
