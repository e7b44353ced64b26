"""One process of `benchmarks.replicated`. It runs the methods of `Node` that its input names.

python replicated_node.py SYSTEM PACKAGES DIRECTORY PEER,PEER,PEER NODE
"""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any


class Counter:
    """The replicated class."""

    def __init__(self) -> None:
        self.value = 0

    def add(self, amount: int) -> int:
        """Add to the counter, and return its value."""
        self.value += amount
        return self.value


class Node:
    """What is measured for both systems."""

    def add(self, amount: int) -> int:
        """Make one call, and wait for its result."""
        raise NotImplementedError

    def total(self) -> int:
        """Return the counter's value."""
        return self.add(0)

    def cpu_s(self) -> float:
        """Return this process's CPU time."""
        return time.process_time()

    def call_from_threads(self, callers: int, seconds: float) -> tuple[int, float]:
        """Return how many calls the threads have completed, and in what time."""
        began_s = time.monotonic()

        def call(_: int) -> int:
            count = 0
            while time.monotonic() < began_s + seconds:
                self.add(1)
                count += 1
            return count

        with ThreadPoolExecutor(callers) as pool:
            return sum(pool.map(call, range(callers))), time.monotonic() - began_s


class ComityNode(Node):
    """An embedded node with a copy of the counter."""

    def __init__(self, data: Path, peers: list[str], node: int) -> None:
        import comity
        from comity.blocks import ReplicatedObject

        self._data = data
        self._store = comity.open(data, node=node, peers=peers)
        self._copy = ReplicatedObject(Counter, self._store)

    def add(self, amount: int) -> int:
        return self._copy.proxy.add(amount)

    def leads(self) -> bool:
        """Complete a call, and return whether this node is the leader."""
        self.total()
        assert self._store.node.driver is not None
        return self._store.node.driver.host.metadata_group.is_leader

    def call_in_waves(self, calls: int, width: int) -> None:
        """Make calls, `width` at a time."""
        for done in range(0, calls, width):
            for future in [self._copy.submit(Counter.add, 1) for _ in range(min(width, calls - done))]:
                future.result()

    def memory_bytes(self) -> int:
        """Return the resident size of this process."""
        return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * os.sysconf(
            "SC_PAGESIZE"
        )

    def disk_bytes(self) -> int:
        """Return the space that the data directory occupies."""
        total = 0
        for path in self._data.rglob("*"):
            with suppress(FileNotFoundError):
                total += path.stat().st_blocks * 512
        return total

    def stream_entries(self) -> int:
        """Return the length of the object's log."""
        return int(self._store.execute("XLEN", self._copy.name))


class PySyncObjNode(Node):
    """A PySyncObj node with its own counter."""

    def __init__(self, data: Path, peers: list[str], node: int, *, is_tuned: bool) -> None:
        from pysyncobj import SyncObj, SyncObjConf
        from pysyncobj.batteries import ReplCounter

        tuned = {"journalFile": f"{data}.journal", "appendEntriesUseBatch": False, "autoTickPeriod": 0.001}
        self._counter: Any = ReplCounter()
        own = peers.pop(node - 1)
        self._node = SyncObj(own, peers, SyncObjConf(**tuned if is_tuned else {}), [self._counter])

    def add(self, amount: int) -> int:
        return int(self._counter.add(amount, sync=True))

    def leads(self) -> bool:
        """Wait until the node is ready, and return whether it is the leader."""
        while not self._node.isReady():
            time.sleep(0.05)
        return bool(self._node._isLeader())


def main(system: str, packages: str, directory: str, peers: str, number: str) -> None:
    """Start the node, and answer requests until the input ends."""
    arguments = (Path(directory, number), peers.split(","), int(number))
    node: Node
    if system == "comity":
        node = ComityNode(*arguments)
    else:
        sys.path.insert(0, packages)
        node = PySyncObjNode(*arguments, is_tuned=system.endswith("tuned"))
    for line in sys.stdin:
        name, *values = json.loads(line)
        print(json.dumps(getattr(node, name)(*values)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
