"""The local-process and Ray backends."""

import os
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, Future
from typing import Any

from joblib.externals.loky import ProcessPoolExecutor

from comity.workers.contract import BackendMissing

CALLS_PER_CPU = 2
"""Calls kept in flight per CPU of a Ray cluster, so that no CPU idles between calls."""


class LocalWorkers:
    """Local workers, each in its own single-process pool so that a dying process fails only one call."""

    died: tuple[type[BaseException], ...] = (BrokenExecutor,)
    batch_s = 0.0

    def __init__(self, jobs: int) -> None:
        self.pools = [ProcessPoolExecutor(max_workers=1) for _ in range(jobs)]
        self.calls: list[Future[Any] | None] = [None] * jobs
        """The latest call submitted to each pool."""

    def capacity(self) -> int:
        return len(self.pools)

    def submit(self, function: Callable[[Any], Any], task: Any) -> Future[Any]:
        place = next(place for place, call in enumerate(self.calls) if call is None or call.done())
        try:
            call: Future[Any] = self.pools[place].submit(function, task)
        except BrokenExecutor:
            self.pools[place] = ProcessPoolExecutor(max_workers=1)
            call = self.pools[place].submit(function, task)
        self.calls[place] = call
        return call

    def close(self) -> None:
        for pool in self.pools:
            pool.shutdown(wait=True, kill_workers=True)


class Ray:
    """The workers of a Ray cluster."""

    batch_s = 0.0

    def __init__(self, jobs: int) -> None:
        try:
            import ray
        except ImportError as error:
            raise BackendMissing("the ray backend is not installed: pip install ray") from error
        self.died: tuple[type[BaseException], ...] = (
            ray.exceptions.WorkerCrashedError,
            ray.exceptions.OutOfMemoryError,
            ray.exceptions.NodeDiedError,
            ray.exceptions.LocalRayletDiedError,
        )
        self.ray = ray
        if not ray.is_initialized():
            ray.init(**({} if os.environ.get("RAY_ADDRESS") else {"num_cpus": jobs}), log_to_driver=False)
        self.call = ray.remote(num_cpus=1, max_retries=0)(_call)

    def capacity(self) -> int:
        return CALLS_PER_CPU * int(self.ray.cluster_resources().get("CPU", 0))

    def submit(self, function: Callable[[Any], Any], task: Any) -> Future[Any]:
        call: Future[Any] = self.call.remote(function, task).future()
        return call

    def close(self) -> None:
        self.ray.shutdown()


def _call(function: Callable[[Any], Any], task: Any) -> Any:
    return function(task)
