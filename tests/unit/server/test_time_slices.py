"""Long tasks share the processor and their memory, whatever their number."""

import asyncio
import threading
from collections.abc import Callable, Iterator

import pytest
from tests.support.waiting import async_until

from comity.node.runtime.turn import Checkpoint, LongTask
from comity.server import time_slices
from comity.server.time_slices import LANES, LANES_FOR_ALL, SHORT_NS, SLICE_NS, TimeSlices
from comity.units import MIB

PATIENCE_S = 30


class Bench:
    """A scheduler with a virtual clock, which advances by one slice with each step of a task."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop, self.now_ns = loop, 0
        self.locked: set[int] = set()
        self.scheduler = TimeSlices(loop, 64 * MIB, lambda: threading.get_ident() not in self.locked)
        self.steps: list[str] = []
        self.ended: list[str] = []
        self.gone: set[str] = set()
        self.held: dict[str, int] = {}
        self.most_held = 0

    def submit(self, name: str, run: Callable[[Checkpoint], object], client: int = 0) -> None:
        def done(error: BaseException | None) -> None:
            self.held.pop(name, None)
            self.ended.append(name if error is None else repr(error))

        self.scheduler.submit(LongTask(run, client, is_unwanted=lambda: name in self.gone), done)

    def add(self, name: str, steps: int = 1 << 30, client: int = 0, size: int = 0) -> None:
        """Submit a task that announces `size` bytes, and then takes some steps."""

        def run(checkpoint: Checkpoint) -> None:
            checkpoint(0, size)
            for _ in range(steps):
                if name in self.gone:
                    return
                self.held[name] = size
                self.most_held = max(self.most_held, sum(self.held.copy().values()))
                self.step(name)
                checkpoint(size, size)

        self.submit(name, run, client)

    def step(self, name: str) -> None:
        """On a task's thread, let one slice pass."""
        self.steps.append(name)
        ticked = threading.Event()
        self.loop.call_soon_threadsafe(lambda: (self.tick(), ticked.set()))
        while not (ticked.wait(0.01) or self.scheduler._is_stopped):
            pass

    def tick(self, ns: int = SLICE_NS) -> None:
        self.now_ns += ns
        self.scheduler._schedule()

    def run_until(self, condition: Callable[[], object]) -> None:
        self.loop.run_until_complete(async_until(condition, PATIENCE_S))

    def steps_until(self, name: str) -> list[str]:
        """Run until a task has ended, and return the steps from now to its last."""
        start = len(self.steps)
        self.run_until(lambda: name in self.ended)
        steps = self.steps[start:]
        return steps[: len(steps) - steps[::-1].index(name)]


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    loop = asyncio.new_event_loop()
    bench = Bench(loop)
    monkeypatch.setattr(time_slices, "elapsed_ns", lambda: bench.now_ns)
    yield bench
    assert bench.scheduler.stop(PATIENCE_S)
    loop.close()


@pytest.mark.parametrize("clients", [1, 20])
def test_short_task_passes_any_number_of_long_ones(bench: Bench, clients: int) -> None:
    for number in range(20):
        bench.add(f"long {number}", client=1 + number % clients)
    bench.run_until(lambda: len(bench.steps) >= 80)
    bench.add("short", 3, client=99)
    assert len(bench.steps_until("short")) <= 8


def test_client_with_many_tasks_gets_one_share_and_runs_them_in_order(bench: Bench) -> None:
    for number in range(10):
        bench.add(f"many {number}", 8, client=1)
    bench.add("one", 20, client=2)
    others = [name for name in bench.steps_until("one") if name != "one"]
    assert 18 <= len(others) <= 22
    assert others == sorted(others)


def test_long_task_advances_under_a_flood_of_short_ones(bench: Bench) -> None:
    bench.add("long", 6)
    for number in range(3):

        def repeat(_: object = None, name: str = f"short {number}") -> None:
            bench.scheduler.submit(LongTask(lambda _: bench.step(name)), repeat)

        repeat()
    assert len(bench.steps_until("long")) <= 6 * 8


def test_large_tasks_wait_for_memory_and_a_small_one_passes_them(bench: Bench) -> None:
    bench.add("endless", size=200 * MIB)
    bench.run_until(lambda: bench.steps)
    for number, size in enumerate([100, 100, *[10] * 10]):
        bench.add(f"large {number}", size=size * MIB)
    bench.run_until(lambda: len(bench.steps) >= 60)
    bench.add("small", 2, size=2 * MIB)
    bench.steps_until("small")
    assert 240 * MIB <= bench.most_held <= 264 * MIB
    bench.gone.add("large 0")
    bench.run_until(lambda: "large 0" in bench.ended)
    assert not {"large 0", "large 1"} & set(bench.steps)
    bench.gone.add("endless")
    bench.run_until(lambda: "large 1" in bench.steps)


def test_tasks_without_checkpoints_leave_a_lane_for_a_new_client(bench: Bench) -> None:
    begun, may_block, released = [], threading.Event(), threading.Event()

    def hang(checkpoint: Checkpoint) -> None:
        while not may_block.is_set():
            bench.step("hanging")
            checkpoint(0, 0)
        begun.append(True)
        released.wait(PATIENCE_S)

    for _ in range(LANES):
        bench.submit("hanging", hang)
    bench.run_until(lambda: bench.now_ns > 2 * LANES * SHORT_NS)
    may_block.set()
    try:
        bench.run_until(lambda: bench.tick() or len(begun) == LANES_FOR_ALL)
        bench.submit("short", lambda _: None)
        bench.run_until(lambda: bench.tick() or bench.ended)
        assert (bench.ended, len(begun)) == (["short"], LANES_FOR_ALL)
        assert sum(lane.progress()[0] is not None for lane in bench.scheduler.lanes) == LANES_FOR_ALL
    finally:
        released.set()
    bench.run_until(lambda: len(bench.ended) == 1 + LANES)


def test_task_with_a_lock_does_not_pause(bench: Bench) -> None:
    def run(checkpoint: Checkpoint) -> None:
        bench.locked.add(threading.get_ident())
        checkpoint(0, 100 * MIB)

    bench.add("endless", size=200 * MIB)
    bench.run_until(lambda: bench.steps)
    bench.submit("locking", run)
    bench.run_until(lambda: bench.ended == ["locking"])


def test_task_waits_while_the_system_refuses_a_thread(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: object) -> None:
        raise RuntimeError("can't start new thread")

    bench.add("first", 3)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    bench.submit("second", refuse)
    bench.run_until(lambda: len(bench.ended) == 2)
    assert bench.ended == ["first", repr(RuntimeError("can't start new thread"))]
