"""Looks on while nodes are attacked: does each go on answering, and how long was it busy with something
else?"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.real_nodes import NodeProcess, Nodes

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
PAUSE_S = 0.02


def computed_s(node: NodeProcess) -> float:
    """The processor time a node has taken since it started."""
    assert node.process is not None
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def queued_s(thread: str) -> float:
    """How long a thread, named as below /proc, has been ready to run while the machine ran others."""
    return int(Path(f"/proc/{thread}/schedstat").read_text().split()[1]) / 1e9


class Watch(threading.Thread):
    """Pings a node all the time.

    stalled_s: the longest time in which it gave no answer though it had a processor. What a busy machine gave
    to others does not count, so this holds beside other tests too. silent_s: the same with what it spent
    waiting for anything but a processor, such as the disk.
    """

    def __init__(self, node: NodeProcess) -> None:
        super().__init__(daemon=True)
        self.node = node
        self.stalled_s = 0.0
        self.silent_s = 0.0
        self.over = threading.Event()

    def run(self) -> None:
        """Until `over`, or until the node is gone."""
        assert self.node.process is not None
        threads = str(self.node.process.pid), "thread-self"
        with suppress(OSError):
            talk = self.node.talk()
            while not self.over.is_set():
                began_s, computed = time.monotonic(), computed_s(self.node)
                queued = sum(map(queued_s, threads))
                if talk("PING") not in {b"PONG", "PONG"}:
                    return
                waited_s = time.monotonic() - began_s
                self.stalled_s = max(self.stalled_s, min(waited_s, computed_s(self.node) - computed))
                self.silent_s = max(self.silent_s, waited_s - (sum(map(queued_s, threads)) - queued))
                time.sleep(PAUSE_S)
            talk.close()


@contextmanager
def unharmed(nodes: Nodes, most_mb: int, stall_s: float = 1.5) -> Iterator[None]:
    """What is done meanwhile ends no node, makes none larger than that, and none silent for longer than
    that."""
    watches = [Watch(node) for node in nodes.all]
    for watch in watches:
        watch.start()
    yield
    for watch in watches:
        watch.over.set()
        watch.join()
        assert watch.node.most_mb() < most_mb
        assert watch.stalled_s < stall_s, f"node {watch.node.number} was silent for {watch.stalled_s:.2f} s"
