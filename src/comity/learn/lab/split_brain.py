"""Two workers take turns holding a lease, and increment a counter while they hold it.

Leases never overlap, and each worker decides to write early in its lease. A worker may then pause for so long
that its write arrives after the lease has expired.
"""

from comity.drawing.lanes import BLUE, GREY, RED
from comity.learn.lab.pictures import Arrow, Mark, Panel
from comity.replica import SeededRng
from comity.simulator.runtime.event_loop import EventLoop

LEASE_DURATION = 10
TURNS = 4
STORE_LANE = 2
LANES = ("worker A", "store", "worker B")


class LeaseRun:
    """One run of the lease experiment. With fencing, the store rejects a write whose token is below the
    highest that any read has carried.
    """

    def __init__(self, seed: int, fencing: bool) -> None:
        self.event_loop, self.fencing = EventLoop(), fencing
        self.counter = self.highest_token = self.acknowledged = self.refused = 0
        self.panel = Panel("With fencing" if fencing else "Without fencing", [], [], LANES)
        stream = SeededRng(seed, "pauses")
        for token in range(1, TURNS + 1):
            pause = stream.between(1, LEASE_DURATION + 4) if stream.chance(0.3) else 0
            self.event_loop.at((token - 1) * LEASE_DURATION, self._begin, 1 if token % 2 else 3, token, pause)
        self.event_loop.run_until((TURNS + 2) * LEASE_DURATION)

    @property
    def lost(self) -> int:
        """The number of acknowledged increments that the counter does not reflect."""
        return self.acknowledged - self.counter

    def _begin(self, worker: int, token: int, pause: int) -> None:
        """Grant the lease with fencing token `token` to the worker on lane `worker`. It reads the counter
        now, and its write is delayed by `pause`.
        """
        now = self.event_loop.now_ns
        self.highest_token = max(self.highest_token, token)
        self.panel.arrows.append(Arrow(now, STORE_LANE, now + 1, worker))
        self.panel.marks.append(Mark(now + 1, worker, f"lease {token}: reads {self.counter}"))
        if pause > 2:
            self.panel.marks.append(Mark(now + 3 + pause, worker, "resumes", RED))
        self.event_loop.after(4 + pause, self._write, worker, token, self.counter + 1)

    def _write(self, worker: int, token: int, value: int) -> None:
        now = self.event_loop.now_ns
        if self.fencing and token < self.highest_token:
            self.refused += 1
            words, colour = "rejected", BLUE
        else:
            words, colour = f"{self.counter} → {value}", GREY if value > self.counter else RED
            self.counter, self.acknowledged = value, self.acknowledged + 1
        self.panel.arrows.append(Arrow(now - 1, worker, now, STORE_LANE, colour))
        self.panel.marks.append(Mark(now, STORE_LANE, words, colour))


def count_increments(seeds: range, fencing: bool) -> dict[str, int]:
    """Total the acknowledged, rejected and lost increments over all seeds."""
    counts = {"fencing": fencing, "runs": len(seeds), "acknowledged": 0, "refused": 0, "lost": 0}
    for seed in seeds:
        play = LeaseRun(seed, fencing)
        for name in ("acknowledged", "refused", "lost"):
            counts[name] += getattr(play, name)
    return counts
