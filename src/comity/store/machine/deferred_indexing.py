"""Indexes the keys that earlier log entries have deferred.

Each entry that finds deferred keys begins with one step of this work. The step depends only on the state
before the entry, so it can be computed in advance, on another thread, and changes nothing until it is
adopted. Where a step ends is part of the cluster format.

A short command can cause minutes of indexing, but an entry is applied in one step and flushed as a whole. So
an entry indexes only for some tens of milliseconds, and defers the other keys, as the scan for a new index
defers large documents. An idle leader proposes an empty entry for each step. One document in one index is
never divided, so the limits of a document bound a step's memory.

Searches of the shard wait until no key is deferred. They run between the step and the commands of its entry,
so writes cannot starve them. If one step was not enough, the leader proposes no writes until the list is
empty. These waits do not time out while the shard has a leader and indexing advances. An eviction waits until
the victims of the previous one have left the indexes, whose size counts toward `maxmemory`. The default
keyspace shares its log with the catalogue, so the leases on ACLs and on the catalogue do not wait for entries
that change only keys.

Rejected alternatives:

- Limiting the indexing of a transaction. An estimate must assume the worst text, and refuses cheap requests.
- Pausing within an entry. Flushes, scrubs and backups would wait, and all its rows would stay in memory.
- Analysing before the entry is applied. The document is known only after the commands have run.
- PyStemmer. It would shorten the work without bounding it, and its stems would become part of the format.
"""

from collections.abc import Callable
from functools import partial

from comity.store.errors import StateError
from comity.store.execution import ENVIRONMENT_ERRORS, ReadAbandoned
from comity.store.search.replica import SharedAnalysis, Upkeep
from comity.store.state.context import CommandContext
from comity.store.state.vector_cache import VectorJournal
from comity.store.state.view import KeysView
from comity.store.values.rows import RowsDraft, ignore_progress

DEFERRED_STEP_VISITS = 500_000
"""A step ends after this much work, so that a flush can free the rows that it has changed."""


class _ChangedKeys(VectorJournal):
    """Collects keys for the real journal, which only the event loop may change."""

    __slots__ = ("keys",)

    def __init__(self) -> None:
        super().__init__()
        self.keys: list[bytes] = []

    def record(self, key: bytes) -> None:
        self.keys.append(key)


def _note_failure(failures: list[Exception], error: Exception) -> None:
    if isinstance(error, ENVIRONMENT_ERRORS):
        raise error
    failures.append(error)


class IndexingStep:
    """One step. Only `run` may be called on another thread. It is void once an entry has been applied."""

    def __init__(self, source: CommandContext, last_collection_id: int, analysis: SharedAnalysis) -> None:
        """Each index may take one of the collection IDs that follow `last_collection_id`."""
        self._source, self.analysis = source, analysis
        stored = source.engine.view()
        self._view = KeysView(source, None, stored, indexes=())
        self._rows = RowsDraft(source.rows, stored)
        self._rows.last_collection_id = last_collection_id
        self._upkeeps: dict[int, Upkeep] = {}
        self._journals: list[tuple[VectorJournal, _ChangedKeys]] = []
        self._finished_keys: list[bytes] = []
        self._unfinished: dict[bytes, int] = {}
        """The key at which the step has stopped, if any, with the number of its next index."""
        self._added_weight = 0
        self._error: Exception | None = StateError("a step of indexing was interrupted")
        self.failures: list[Exception] = []
        """The unexpected exceptions in reading documents."""
        self.is_cancelled = self.is_closed = False

    def run(self, on_progress: Callable[[int], None] = ignore_progress) -> None:
        """Compute the step, unless it is cancelled in the meantime."""

        def check(upcoming_elements: int) -> None:
            if self.is_cancelled:
                raise ReadAbandoned
            on_progress(upcoming_elements)

        self._view.rows.on_progress = self._rows.on_progress = check
        try:
            check(0)
            self._update_keys()
            self._added_weight = sum([upkeep.finish() for upkeep in self._upkeeps.values()])
            self._error = None
        except ReadAbandoned:
            pass
        except Exception as error:  # noqa: BLE001 - `adopt` raises it
            self._error = error
        finally:
            self._view.rows.on_progress = self._rows.on_progress = ignore_progress

    def _update_keys(self) -> None:
        indexes, work = self._source.search_indexes, 0
        for key, first_number in indexes.deferred.items():
            cell = self._view.load(key)
            for number in indexes.numbers_for(key):
                if number < first_number:
                    continue
                if work >= DEFERRED_STEP_VISITS:
                    self._unfinished = {key: number}
                    return
                work += self._upkeep(number).refresh(key, cell)
            self._finished_keys.append(key)

    def _upkeep(self, number: int) -> Upkeep:
        if number not in self._upkeeps:
            index = self._source.search_indexes[number]
            draft = index.with_nodes_on(self._rows)
            for field, journal in index.vector_journals.items():
                draft.vector_journals[field] = changed = _ChangedKeys()
                self._journals.append((journal, changed))
            # A bound method would form a cycle, which keeps the step's rows until a full garbage collection.
            on_failure = partial(_note_failure, self.failures)
            self._upkeeps[number] = Upkeep(draft, on_failure, analysis=self.analysis)
        return self._upkeeps[number]

    @property
    def held_bytes(self) -> int:
        """The memory of the rows that the step has changed so far."""
        return self._rows.dirty_bytes

    def close(self) -> None:
        """Release the view after `run` has returned."""
        self._rows.close()
        self._view.close()
        self.is_closed = True

    @property
    def is_last(self) -> bool:
        """Whether the step, which has run, leaves no key deferred."""
        return not self._unfinished

    def adopt(self) -> None:
        """Make the result part of the state. Raise the disk or memory error that has prevented it, if any."""
        if self._error is not None:
            raise self._error
        source, indexes = self._source, self._source.search_indexes
        self._rows.write_to(source.rows)
        source.weight += self._added_weight
        for number, upkeep in self._upkeeps.items():
            if upkeep.index.is_unflushed:
                indexes[number].adopt(upkeep.index)
        for journal, changed in self._journals:
            for key in changed.keys:
                journal.record(key)
        indexes.advance_deferred(self._finished_keys, self._unfinished)
