"""Counts the bytes that RocksDB reads from its tables: in one call, and in one turn of the event loop.

Linux counts the bytes that each thread reads. They include deleted records, also those under a range
deletion, which RocksDB's own statistics leave out. The memtable and the block cache are not counted; their
sizes bound that work.
"""

import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

from rocksdict import Options, Rdict, ReadOptions

from benchmarks.cost.virtual import submit_on_loop

CALLERS = 5
_run_callback = asyncio.Handle._run


class Peak(NamedTuple):
    read_bytes: int = 0
    callers: str = ""


class EngineMeter:
    """Keeps the largest counts of each activity. Whatever runs in the background counts for it too."""

    def __init__(self) -> None:
        self.activity = ""
        self.peaks: dict[str, dict[str, Peak]] = {"call": {}, "turn": {}}
        self._counters = os.open("/proc/thread-self/io", os.O_RDONLY)
        self._own_bytes = 0
        self._thread = threading.current_thread()
        self._turn_bytes = 0
        self._is_on_worker = False

    def close(self) -> None:
        os.close(self._counters)

    def _read_bytes(self) -> int:
        text = os.pread(self._counters, 32, 0)
        self._own_bytes += len(text)
        return int(text.split()[1]) - self._own_bytes

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        assert threading.current_thread() is self._thread, "a read on another thread would not be counted"
        before = self._read_bytes()
        try:
            return function(*args)
        finally:
            count = self._read_bytes() - before
            self._record("call", count)
            if not self._is_on_worker:
                self._turn_bytes += count
                self._record("turn", self._turn_bytes)

    def _record(self, kind: str, count: int) -> None:
        if count > self.peaks[kind].get(self.activity, Peak()).read_bytes:
            self.peaks[kind][self.activity] = Peak(count, _callers())

    def run_turn(self, handle: asyncio.Handle) -> None:
        self._turn_bytes = 0
        _run_callback(handle)

    def on_worker(self, work: Callable[[], Any]) -> Any:
        """Run a worker thread's task. It may take long, but each of its calls holds the GIL."""
        self._is_on_worker = True
        try:
            return work()
        finally:
            self._is_on_worker = False


def _callers() -> str:
    names, frame = [], sys._getframe()
    while (frame := frame.f_back) and len(names) < CALLERS:
        if "/comity/" in (path := frame.f_code.co_filename) and "/engines/" not in path:
            names.append(frame.f_code.co_qualname)
    return " < ".join(names)


class _Metered:
    """Stands in for a database, or for an iterator or a snapshot of it."""

    def __init__(self, meter: EngineMeter, target: Any) -> None:
        self._meter, self._target = meter, target

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)

    def __getitem__(self, key: bytes) -> Any:
        return self._meter.call(self._target.__getitem__, key)

    def get(self, keys: Any) -> Any:
        return self._meter.call(self._target.get, keys)

    def seek(self, key: bytes) -> None:
        self._meter.call(self._target.seek, key)

    def next(self) -> None:
        self._meter.call(self._target.next)

    def iter(self, options: ReadOptions) -> _Metered:
        options.set_readahead_size(0)  # It would add a constant for each table, and blur the count.
        return _Metered(self._meter, self._target.iter(options))

    def snapshot(self) -> _Metered:
        return _Metered(self._meter, self._target.snapshot())


@contextlib.contextmanager
def metered_engines() -> Iterator[EngineMeter]:
    """Meter the engines that are opened within a `virtual_environment`.

    They never compact. That makes the counts repeatable, and a small store then keeps its deleted records as
    a large one does.
    """
    meter = EngineMeter()

    def open_database(path: str, options: Options, families: dict[str, Options]) -> _Metered:
        options.set_disable_auto_compactions(True)
        return _Metered(meter, Rdict(path, options, families))

    def submit(worker: Any, work: Callable[[], object], done: Callable[[None], None]) -> None:
        submit_on_loop(worker, lambda: meter.on_worker(work), done)

    def submit_long_task(slices: Any, task: Any, done: Callable[[None], None]) -> None:
        submit(SimpleNamespace(pending_tasks=0), lambda: task.run(lambda *_: None), done)

    def run_turn(handle: asyncio.Handle) -> None:
        meter.run_turn(handle)

    patches = {
        "asyncio.Handle._run": run_turn,
        "comity.server.threads.Worker.submit": submit,
        "comity.server.time_slices.TimeSlices.submit": submit_long_task,
        "comity.store.engines.rocksdb.Rdict": open_database,
        "comity.store.engines.compaction.TABLES_PER_DISK": 1,  # Any disk counts as large.
        "comity.store.engines.compaction.MAX_LEVEL_ZERO_FILES": 1000,
        "comity.node.groups.space_reclaimer.SpaceReclaimer.attach_tables": lambda *_: None,
    }
    with contextlib.closing(meter), contextlib.ExitStack() as stack:
        for target, replacement in patches.items():
            stack.enter_context(mock.patch(target, replacement))
        yield meter
