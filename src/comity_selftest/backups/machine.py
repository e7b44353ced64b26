"""The machine on which a simulated backup process runs."""

import errno
from collections.abc import Callable
from concurrent.futures import Executor, Future
from pathlib import Path

from comity.backup.runtime import Files, Runtime
from comity.backup.transfer_pool import fulfil
from comity.replica import SeededRng
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.process import WALL_START_MS
from comity.simulator.runtime.threads import Event, Lock, Threads
from comity.units import MILLISECOND_NS, SECOND_NS


class Machine(Files):
    """What outlives a process: the files, and the error of the clock."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.clock_error_ms = 0
        self.is_full = False
        self._files: dict[Path, bytes] = {}
        self._unsynced: set[Path] = set()

    def lock(self, directory: Path) -> Callable[[], None]:
        return lambda: None

    def sizes(self, directory: Path) -> dict[str, int]:
        return {path.name: len(data) for path, data in self._files.items() if path.parent == directory}

    def read(self, path: Path) -> bytes:
        if path not in self._files:
            raise FileNotFoundError(path)
        return self._files[path]

    def write(self, path: Path, data: bytes) -> None:
        self._unsynced.add(path)
        self._files[path] = b""
        self.replace(path, data)

    def replace(self, path: Path, data: bytes) -> None:
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        self._files[path] = data

    def remove(self, path: Path) -> None:
        self._files.pop(path, None)

    def lose_power(self, stream: SeededRng) -> None:
        """Lose or truncate some of the files that were not synced."""
        for path in sorted(self._unsynced & self._files.keys()):
            if stream.chance(0.25):
                del self._files[path]
            elif stream.chance(0.3):
                self._files[path] = self._files[path][: stream.below(100)]


class InlinePool(Executor):
    """Runs each task at once, on the caller's thread."""

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        fulfil(future, lambda: fn(*args, **kwargs))
        return future


class SimulatedRuntime(Runtime):
    """One process on a `Machine`."""

    def __init__(self, world: EventLoop, machine: Machine, stream: SeededRng) -> None:
        self.threads = Threads(world)
        self.files = self.machine = machine
        self._world, self._stream = world, stream

    def now_s(self) -> float:
        return self._world.now_ns / SECOND_NS

    def host_ms(self) -> int:
        return WALL_START_MS + self._world.now_ns // MILLISECOND_NS + self.machine.clock_error_ms

    def sleep(self, seconds: float) -> None:
        self.threads.sleep(seconds)

    def start(self, work: Callable[[], object], name: str | None = None) -> None:
        self.threads.start(work)

    def event(self) -> Event:
        return Event(self.threads)

    def lock(self) -> Lock:
        return Lock(self.threads)

    def pool(self) -> Executor:
        return InlinePool()

    def random_below(self, bound: int) -> int:
        return self._stream.below(bound)

    def warn(self, text: str) -> None:
        pass

    def process_name(self) -> str:
        return f"1 on {self.machine.name}"

    def may_be_running(self, process: str) -> bool:
        return process not in ("", self.process_name())

    def memory_reclaimer(self) -> Callable[[float], object]:
        return lambda _: None
