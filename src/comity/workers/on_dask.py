"""The Dask backend. It uses only workers that run exactly the same code as this process."""

import hashlib
import logging
import sys
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import ExitStack
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

from comity.version import __version__
from comity.workers.contract import BackendMissing, Declined, Notify

LOCAL_CLUSTER_CONFIG: dict[str, Any] = {
    # A local process's death is noticed at once, so disable liveness timeouts: the machine may just be busy.
    "distributed.scheduler.worker-ttl": None,
    "distributed.comm.timeouts.connect": "1h",
    "distributed.comm.timeouts.tcp": "1h",
    "distributed.deploy.lost-worker-timeout": "24h",
    # `spread_over` does the retrying, and reports it.
    "distributed.scheduler.allowed-failures": 0,
    # Dask's dashboard sampling would otherwise take the GIL from the tasks a thousand times per second.
    "distributed.worker.profile.enabled": False,
    "distributed.admin.system-monitor.gil.enabled": False,
    "distributed.admin.system-monitor.interval": "10s",
    "distributed.admin.tick.interval": "1s",
    "distributed.nanny.pre-spawn-environ": {},
}
"""Dask configuration for a locally started cluster."""
TASK_LOCK = threading.Lock()
"""Runs one task at a time per worker, because tasks that inject a deliberate bug monkeypatch classes."""


@cache
def code_version(*packages: str) -> str:
    """Return comity's version, a digest of its sources and those of `packages`, and the Python version. Any
    code change can alter the run that a simulation seed produces. Raises `ImportError`.
    """
    digest = hashlib.sha256()
    for package in ("comity", *packages):
        root = Path(import_module(package).__path__[0])
        for file in sorted(root.rglob("*.py")):
            digest.update(file.relative_to(root).as_posix().encode() + b"\0" + file.read_bytes() + b"\0")
    return f"comity {__version__} ({digest.hexdigest()[:12]}) on Python 3.{sys.version_info.minor}"


def _version_guard(wanted: str, packages: tuple[str, ...]) -> Callable[[bytes], tuple[str, str, Any]]:
    """Return a wrapper that runs a pickled call only if the worker's `code_version` equals `wanted`.

    The wrapper returns (worker address, code version, result or None). It is a closure, so it is pickled by
    value, and the call is opaque bytes, so neither the scheduler nor a worker needs comity to unpickle it.
    """

    def comity(call: bytes) -> tuple[str, str, Any]:
        """Run the pickled `call` on a worker, unless that worker's code version differs."""
        import cloudpickle
        from dask.distributed import get_worker

        address = get_worker().address
        try:
            from comity.workers.on_dask import TASK_LOCK, code_version  # noqa: PLW0406 - the worker's own

            found = code_version(*packages)
        except (ImportError, TypeError) as error:  # Another version may take other arguments.
            return address, f"no compatible comity ({error})", None
        if found != wanted:
            return address, found, None
        with TASK_LOCK:
            return address, wanted, cloudpickle.loads(call)()

    return comity


class Dask:
    """The workers of the Dask scheduler at `address`, or else `jobs` local workers that restart when they
    die.
    """

    batch_s = 20.0

    def __init__(self, jobs: int, address: str, notify: Notify, packages: tuple[str, ...] = ()) -> None:
        try:
            dask, distributed = import_module("dask"), import_module("dask.distributed")
        except ImportError as error:
            raise BackendMissing(
                "the dask backend is not installed: pip install 'dask[distributed]'"
            ) from error
        self.died: tuple[type[BaseException], ...] = (distributed.KilledWorker,)
        self.notify = notify
        self.packages = packages
        self.local_code_version = code_version(*packages)
        self.incompatible_workers: dict[str, str] = {}
        """Maps each worker that runs different code to its code version."""
        self.has_succeeded = False
        """Whether some worker has completed a call with the right code version."""
        self.cluster: Any = None
        """The local cluster that this object started; None with an external scheduler."""
        with ExitStack() as stack:
            # History parts are embedded in their calls, so that they survive a worker's death.
            stack.enter_context(dask.config.set({"distributed.admin.large-graph-warning-threshold": "1TB"}))
            if not address:
                stack.enter_context(dask.config.set(LOCAL_CLUSTER_CONFIG))
                self.cluster = distributed.LocalCluster(
                    n_workers=jobs,
                    threads_per_worker=1,
                    memory_limit=0,
                    silence_logs=logging.CRITICAL,
                    dashboard_address=None,
                    scheduler_kwargs={"dashboard_address": "127.0.0.1:0"},
                )
                stack.callback(self.cluster.close)
            try:
                self.client = distributed.Client(address or self.cluster, set_as_default=False)
            except (OSError, ValueError, TypeError) as error:
                raise BackendMissing(
                    f"cannot reach a Dask scheduler at {address} ({error}): start one with `dask scheduler`"
                ) from error
            stack.callback(self.client.close)
            self.threads_by_worker = self._threads()
            self.stack = stack.pop_all()
        if any(threads > 1 for threads in self.threads_by_worker.values()):
            notify("only one thread per worker is used: start workers with --nworkers CORES --nthreads 1")

    def _threads(self) -> dict[str, int]:
        """Return the thread count of each connected worker; empty if the scheduler is unreachable."""
        try:
            return dict(self.client.nthreads()) if self.client.status == "running" else {}
        except OSError:
            return {}

    def _compatible_workers(self) -> list[str]:
        return [worker for worker in self.threads_by_worker if worker not in self.incompatible_workers]

    def capacity(self) -> int:
        before, self.threads_by_worker = self.threads_by_worker, self._threads()
        for worker in sorted(before.keys() ^ self.threads_by_worker.keys()):
            change = "left" if worker in before else "joined"
            self.notify(f"worker {worker} {change}; {len(self.threads_by_worker)} connected")
        if self.threads_by_worker and not self._compatible_workers() and not self.has_succeeded:
            raise BackendMissing(
                f"no worker has {self.local_code_version}; one has "
                f"{self.incompatible_workers[min(self.threads_by_worker)]}: install the "
                "same version on the workers and restart them"
            )
        if not self.threads_by_worker and self.cluster is not None:
            # A running nanny is starting a replacement worker, however long that takes.
            return int(any(nanny.status.name == "running" for nanny in self.cluster.workers.values()))
        return len(self._compatible_workers())

    def submit(self, function: Callable[[Any], Any], task: Any) -> Future[Any]:
        import cloudpickle

        call: Future[Any] = Future()
        if self.client.status != "running":
            call.set_exception(Declined())
            return call
        # Only a preference: a call restricted to certain workers would wait forever once they are gone.
        placement = (
            {"workers": self._compatible_workers(), "allow_other_workers": True}
            if self.incompatible_workers and self._compatible_workers()
            else {}
        )
        executor = self.client.get_executor(pure=False, **placement)
        guarded = executor.submit(
            _version_guard(self.local_code_version, self.packages), cloudpickle.dumps(partial(function, task))
        )
        guarded.add_done_callback(partial(self._on_call_done, call))
        return call

    def _on_call_done(self, call: Future[Any], guarded: Future[tuple[str, str, Any]]) -> None:
        if error := CancelledError() if guarded.cancelled() else guarded.exception():
            call.set_exception(error)
            return
        worker, code, found = guarded.result()
        if code == self.local_code_version:
            self.has_succeeded = True
            call.set_result(found)
            return
        if worker not in self.incompatible_workers:
            self.notify(f"skipping worker {worker}: it has {code}, not {self.local_code_version}")
            self.incompatible_workers[worker] = code
        call.set_exception(Declined())

    def close(self) -> None:
        self.stack.close()
