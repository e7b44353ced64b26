"""Checks keys in parallel, which is sound because linearizability is local (Herlihy & Wing 1990)."""

from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import msgspec

from comity.checkers import linearizability
from comity.checkers.datatypes import DataType
from comity.checkers.errors import CheckerError
from comity.checkers.history import History, Operation
from comity.checkers.linearizability.decision import KeyResult, Objects, decide_each
from comity.checkers.verdict import Limits, Report
from comity.system.limits import usable_cpus
from comity.workers import BackendMissing, Notify, Unfinished, Workers, silent, spread_over, workers_of

CHUNKS_PER_JOB = 4


class BackendError(CheckerError):
    """The worker backend is unknown or not installed, or its workers died."""


def check_in_parallel(
    history: History, data_type: DataType, limits: Limits, jobs: int, backend: str = "loky"
) -> Report:
    """Run `linearizability.check` with the keys spread over `jobs` processes (0 means one per core)."""
    jobs = jobs or usable_cpus()

    def decide_on_workers(
        data_type: DataType, objects: Objects, limits: Limits
    ) -> Mapping[Hashable, KeyResult]:
        share = msgspec.structs.replace(limits, memory_bytes=max(limits.memory_bytes // jobs, 1 << 20))
        tasks = [
            (data_type, chunk, share)
            for chunk in _chunks(objects, max(jobs, workers.capacity()) * CHUNKS_PER_JOB)
        ]
        answers: dict[Hashable, KeyResult] = {}
        for decided in spread_over(workers, _decide_each, tasks, largest_batch=1):
            answers.update(decided)
        return answers

    with open_workers(backend, jobs) as workers:
        return linearizability.check(history, data_type, limits, decide_on_workers)


@contextmanager
def open_workers(backend: str, jobs: int, notify: Notify = silent) -> Iterator[Workers]:
    """Start the workers for one check, converting their failures to `BackendError`."""
    try:
        workers = workers_of(backend, jobs, notify)
    except (BackendMissing, ValueError) as error:
        raise BackendError(str(error)) from None
    try:
        yield workers
    except (BackendMissing, Unfinished) as error:
        raise BackendError(f"not all keys were checked: {error}") from error
    finally:
        workers.close()


def _decide_each(task: tuple[DataType, Objects, Limits]) -> dict[Hashable, KeyResult]:
    """Run `decide_each` in a worker. The `Problem` objects are dropped rather than sent back."""
    answers = decide_each(*task)
    return {key: answer._replace(problem=None) for key, answer in answers.items()}


def _chunks(objects: Objects, count: int) -> list[Objects]:
    """Split the keys into at most `count` chunks of similar operation counts, each with its smallest keys
    first.
    """
    chunks: list[dict[Hashable, Sequence[Operation]]] = [{} for _ in range(min(count, len(objects)))]
    sizes = [0] * len(chunks)
    for key in sorted(objects, key=lambda key: len(objects[key]), reverse=True):
        smallest = sizes.index(min(sizes))
        chunks[smallest][key] = objects[key]
        sizes[smallest] += len(objects[key])
    return [dict(reversed(chunk.items())) for chunk in chunks]
