"""Linearizability checking of histories larger than memory.

The history is read once, partitioned by key on disk, and checked a few keys at a time. This is sound because
a history is linearizable exactly if each of its objects is (Herlihy & Wing 1990, locality). Operations keep
their global indices, and the in-memory checker decides and explains each key.

Each partition is sent with its task, because Dask's shuffle would need shared storage. Transactions are not
supported, because grouping their keys soon yields one group. The operations of one key, and all operations
that never complete, must fit in memory.
"""

import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from operator import attrgetter

from msgspec.structs import replace

from comity.checkers.ambiguity import reads_nil, with_both_meanings_of_nil
from comity.checkers.analysis import Analysis, analysis_of
from comity.checkers.by_key.parts import Finding, Part, Tally, decide_part, objects_in
from comity.checkers.by_key.spill import Bucket, SpillFile
from comity.checkers.datatypes import TRANSACTION_TYPES, data_type_named
from comity.checkers.errors import UnsuitableHistory
from comity.checkers.history import Operation, Outcome
from comity.checkers.linearizability import MAX_EXPLAINED_VIOLATIONS, MODEL, explain_violation, statistics_of
from comity.checkers.linearizability.decision import decide, state_budgets
from comity.checkers.linearizability.problem import problem_of
from comity.checkers.parallel import open_workers
from comity.checkers.semantics import Semantics
from comity.checkers.verdict import Limits, Status, Verdict
from comity.workers import Notify, Workers, silent, spread_over

PART_BYTES = 128 << 20
"""Maximum estimated in-memory size of the buckets that are combined into one worker task (a few MB
serialized).
"""
WHOLE_FLAG_HINT = "pass --whole to load the entire history into memory"

Progress = Callable[[int], AbstractContextManager[Callable[[int, str], None]]]
"""A progress bar factory: takes the total work and yields a callback `(work done since last call, label)`."""


def no_progress(total: int) -> AbstractContextManager[Callable[[int, str], None]]:
    """Return a progress bar that displays nothing."""
    return nullcontext(lambda *_: None)


class ByKey:
    """A linearizability check of a history that is partitioned by key on disk.

    The keys are grouped into parts, each of which is one worker task. The memory limit is divided among the
    jobs; the time limit applies to each part. Raises `UnsuitableHistory` for a data type or model that cannot
    be checked key by key.
    """

    def __init__(
        self,
        data_type: str,
        semantics: Semantics,
        models: Sequence[str] | None,
        limits: Limits,
        jobs: int = 1,
    ) -> None:
        if data_type in (*TRANSACTION_TYPES, "multi-register"):
            raise UnsuitableHistory(
                f"{data_type} cannot be checked key by key because its operations span keys: "
                f"{WHOLE_FLAG_HINT}"
            )
        if others := [model for model in models or () if model != MODEL]:
            raise UnsuitableHistory(
                f"only {MODEL} can be checked key by key, not {', '.join(others)}: {WHOLE_FLAG_HINT}"
            )
        self.data_type = data_type_named(data_type, semantics)
        self.semantics = semantics
        self.limits = replace(limits, memory_bytes=limits.memory_bytes // jobs)
        self.jobs = jobs
        self.outcomes = Counter({outcome.value: 0 for outcome in Outcome})
        """The number of operations read, by outcome."""
        self._has_nil_read = False
        self._untested = {
            each.nil_read: data_type_named(data_type, each)
            for each in (semantics, semantics.alternative or semantics)
        }
        """The data type for each meaning of nil under which no operation so far could have failed."""
        self._oversized = Tally()
        self._tally = Tally()
        self._parts: list[list[Bucket]] = []

    def run(
        self,
        batches: Iterable[list[Operation]],
        backend: str = "loky",
        notify: Notify = silent,
        progress: Progress = no_progress,
    ) -> Analysis:
        """Check the operations in `batches`, which may arrive in any order. Raises `CheckerError`."""
        # The file has no name, so nothing is left behind however this process ends.
        with tempfile.TemporaryFile(buffering=0) as file:
            spill = SpillFile(file, self.data_type.split)
            with ExitStack() as stack:
                alone = self.jobs == 1 and backend == "loky"
                workers = None if alone else stack.enter_context(open_workers(backend, self.jobs, notify))
                self._divide_into_parts(spill, batches)
                under = partial(self._analyse, spill, workers, notify, progress)
                if self._has_nil_read:
                    return with_both_meanings_of_nil(self.semantics, under)
                return under(self.semantics)

    def _analyse(
        self,
        spill: SpillFile,
        workers: Workers | None,
        notify: Notify,
        progress: Progress,
        semantics: Semantics,
    ) -> Analysis:
        self.data_type = data_type_named(self.data_type.name, semantics)
        tally = self._tally = Tally(statistics=Counter(statistics_of(())))
        tally.add(self._oversized)
        began_ns = self.limits.clock_ns()
        self._check_parts(spill, workers, notify, progress)
        verdicts = [
            self._explain_violation(spill, each) for each in tally.violated[:MAX_EXPLAINED_VIOLATIONS]
        ]
        rest = tally.violated[MAX_EXPLAINED_VIOLATIONS:] + tally.unknown
        verdicts += [each.beside_violation if tally.violated else each.verdict for each in rest]
        return analysis_of(
            self.data_type.name,
            {MODEL: verdicts[0].status if verdicts else Status.VALID},
            verdicts,
            tested=semantics.nil_read not in self._untested,
            operations=self.outcomes.total(),
            keys=tally.keys.total(),
            seconds=(self.limits.clock_ns() - began_ns) / 1e9,
            statistics={
                **tally.statistics,
                "parts": len(self._parts),
                "violated_keys": tally.keys[Status.VIOLATION],
                "unknown_keys": tally.keys[Status.UNKNOWN],
            },
        )

    def _count_outcomes(self, batches: Iterable[list[Operation]]) -> Iterator[list[Operation]]:
        for batch in batches:
            self.outcomes.update(map(attrgetter("outcome"), batch))
            self._untested = {
                meaning: each
                for meaning, each in self._untested.items()
                if not any(map(each.can_fail, batch))
            }
            if self.semantics.alternative is not None and not self._has_nil_read:
                self._has_nil_read = any(map(reads_nil, batch))
            yield batch

    def _divide_into_parts(self, spill: SpillFile, batches: Iterable[list[Operation]]) -> None:
        """Partition the operations by key into worker tasks, each small enough to leave at least a quarter of
        the memory limit to the search.
        """
        max_bytes = self.limits.memory_bytes * 3 // 4
        room = 0
        for bucket in spill.partition(self._count_outcomes(batches), max_bytes):
            if bucket.memory_bytes > max_bytes:
                self._report_oversized_key(bucket)
                continue
            if bucket.memory_bytes > room:
                self._parts.append([])
                room = min(PART_BYTES, max_bytes)
            self._parts[-1].append(bucket)
            room -= bucket.memory_bytes

    def _report_oversized_key(self, bucket: Bucket) -> None:
        """Record a key that does not fit in memory as undecided."""
        where = (
            "the history has no keys and contains" if bucket.key is None else f"key {bucket.key!r} alone has"
        )
        needed = (bucket.memory_bytes * self.jobs * 3 // 2 >> 20) + 1
        verdict = Verdict(
            status=Status.UNKNOWN,
            model=MODEL,
            data_type=self.data_type.name,
            key=bucket.key,
            operations=bucket.operations,
            explanation=(
                f"{where} {bucket.operations:,} operations to check together: pass --memory {needed}."
            ),
        )
        finding = Finding((bucket.operations, 0), -1, verdict, verdict)
        self._oversized.add(Tally(keys=Counter([Status.UNKNOWN]), unknown=[finding]))

    def _limits_of(self, number: int) -> Limits:
        """Return the limits of part `number`, less the memory that its operations take."""
        taken = sum(bucket.memory_bytes for bucket in self._parts[number])
        return replace(self.limits, memory_bytes=self.limits.memory_bytes - taken)

    def _check_parts(
        self, spill: SpillFile, workers: Workers | None, notify: Notify, progress: Progress
    ) -> None:
        """Run all worker tasks in rounds with growing limits on cached search states, as `decide_all` does,
        so that a hard key does not delay finding an easy violation in another task.
        """
        sizes = [sum(bucket.operations for bucket in part) for part in self._parts]
        waiting = list(range(len(sizes)))
        hard: dict[int, Tally] = {}
        spent_ns: Counter[int] = Counter()

        def load(number: int) -> Part:
            """Read part `number` from disk, with this round's limits and only the keys still to be
            decided.
            """
            limits = replace(self._limits_of(number), states=states)
            if limits.time_ns is not None:
                limits = replace(limits, time_ns=max(0, limits.time_ns - spent_ns[number]))
            only = {each.verdict.key for each in hard[number].unknown} if number in hard else None
            return Part(number, list(spill.chunks(self._parts[number])), self.data_type, limits, only)

        for states in state_budgets(self.limits.states):
            label = f"operations rechecked with {states:,} states" if hard else "operations checked"
            with progress(sum(sizes[number] for number in waiting)) as advance:
                for decided in (
                    map(decide_part, map(load, waiting))
                    if workers is None
                    else spread_over(workers, decide_part, waiting, notify=notify, load=load, largest_batch=1)
                ):
                    if isinstance(decided, UnsuitableHistory):
                        raise decided
                    self._tally.add(decided.settled)
                    hard[decided.number] = decided.hard
                    spent_ns[decided.number] += decided.took_ns
                    advance(sizes[decided.number], label)
            waiting = [number for number in waiting if hard[number].unknown]
            if self._tally.violated or not waiting:
                break
        for number in waiting:
            self._tally.add(hard[number])

    def _explain_violation(self, spill: SpillFile, finding: Finding) -> Verdict:
        """Recheck a violated key and build its witness in this process, since a witness can be too large to
        send back from a worker.
        """
        chunks = spill.chunks(self._parts[finding.part])
        [(_, key, operations)] = objects_in(chunks, self.data_type, {finding.verdict.key})
        limits = self._limits_of(finding.part)
        # This search has already terminated once, so it needs no deadline.
        answer = decide(problem_of(self.data_type, operations), replace(limits, states=finding.states), None)
        deadline_ns = None if limits.time_ns is None else limits.clock_ns() + limits.time_ns
        return explain_violation(self.data_type, key, operations, answer, limits, deadline_ns)
