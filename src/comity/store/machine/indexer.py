"""Keeps a group's search indexes current with each log entry, and indexes the keys that existed before them.

Like the recorder, the indexer takes the place of the `ChangeFeed` in the context, so a group without an index
pays nothing for it. The constants here decide what a log entry does, and so are part of the cluster format.
"""

from collections.abc import Iterable, Mapping, Sequence
from math import inf

from comity.store.bulk.blocks import LOAD
from comity.store.commands.migration import DELETE_MIGRATED, IMPORT_PART
from comity.store.commands.patches import PATCH
from comity.store.engines.layout import HASH_BYTES, VALUE, Cell
from comity.store.execution import FailureHandler
from comity.store.machine.deferred_indexing import IndexingStep
from comity.store.old_formats import (
    WITH_DEFERRED_INDEXING,
    WITH_FULL_TEXT,
    WITH_INDEXING_LIMITS,
    WITH_INDEXING_WINDOWS,
    WITH_POSTINGS,
    WITH_SEARCH,
    WITH_UNINDEXED_HIDDEN_KEYS,
)
from comity.store.search.replica import CONFIGURE, TooMuchWork, Upkeep, text_weights
from comity.store.state.change_feed import EXPIRED, ChangeFeed, Put, Relay, ReportedCommands
from comity.store.state.context import CommandContext
from comity.store.state.index_definition import Definition
from comity.store.state.name_filter import NameFilter
from comity.store.state.probe_keys import is_probe_key
from comity.store.state.shard_index import ShardIndex
from comity.store.values.rows import LAST_ROW
from comity.store.values.value import Value

KEYS_PER_UPDATE = 16
"""Changed keys are indexed once there are this many, so that the work counts toward the entry's budget."""
INLINE_VISITS = 12_000
"""The work that a log entry does for its changed keys, and the most for existing ones. It defers the rest."""

STEP_VISITS = 8_000
"""The work of background indexing in a log entry without commands, and the most in any entry."""
MIN_STEP_VISITS, STEP_VISITS_PER_COMMAND = 400, 20
"""The work of background indexing in an entry for which clients are waiting."""
SCANNED_KEY_VISITS = 4
SCANNED_BYTES_PER_VISIT = 1 << 10
DELETED_KEYS_PER_STEP, MAX_STEPS_FOR_DELETED = 8192, 1024
"""A build takes one step for this many keys that the group has ever deleted, up to this many steps."""
WORN_OUT_ROW = LAST_ROW - (1 << 28)
"""Row numbers are never reused, so an index that has reached this one is built anew."""


class Indexer(Relay):
    """Updates the indexes of `context` for the changes that it receives, and forwards these to `local`."""

    __slots__ = (
        "_before_by_key",
        "_context",
        "_dirtied_bytes",
        "_failed",
        "_has_copies",
        "_has_worn_out",
        "_incomplete",
        "_next_set",
        "_spent_visits",
        "_touched",
        "_unmoved",
        "_upkeeps",
    )

    def __init__(self, context: CommandContext, local: ChangeFeed, failed: FailureHandler) -> None:
        super().__init__(local)
        self._context, self._failed = context, failed
        self._before_by_key: dict[bytes, bytes | Value | None] = {}
        """The changed keys that are not indexed yet, each with its value before the first change."""
        self._touched: set[int] = set()
        """The indexes whose documents the current command has changed."""
        self._next_set: tuple[int, list[Definition]] | None = None
        """The version and the definitions that the current entry has brought."""
        self._has_copies = False
        """Whether the current entry has a migration's copies. Indexing must not spend its budget: a rejected
        part makes the migration start its batch again, forever. The bytes in flight bound the work instead.
        """
        self._dirtied_bytes = 0
        self._spent_visits = 0
        """The work for the changed keys of the current entry."""
        self._adopt_indexes()

    def _is_hidden(self, key: bytes) -> bool:
        return is_probe_key(key) and self._context.format >= WITH_UNINDEXED_HIDDEN_KEYS

    def _adopt_indexes(self) -> None:
        indexes = self._context.search_indexes
        indexes.map_prefixes()
        self._context.has_indexes = bool(indexes)
        self._upkeeps: dict[int, Upkeep] = {}
        """By number, for the indexes that the current entry has updated."""
        self._has_worn_out = any(map(_is_worn_out, indexes.values()))
        self._incomplete = [index for _, index in sorted(indexes.items()) if not index.is_complete]
        self._unmoved = [
            index
            for _, index in sorted(indexes.items())
            if index.unmoved_from is not None and text_weights(index.definition)
        ]
        """The indexes that have words without postings, or would give a new word none."""

    @property
    def is_indexing(self) -> bool:
        """Whether existing keys have yet to be indexed or moved, for which the group needs log entries."""
        return bool(self._incomplete) or (bool(self._unmoved) and self._unmoved[0].words is not None)

    @property
    def awaits_postings(self) -> bool:
        """Whether the first log entry of format 17 will begin to move the words of an index."""
        return bool(self._unmoved) and self._unmoved[0].words is None

    def _on_failure(self, error: Exception) -> None:
        self._failed([CONFIGURE], error)

    def configure(self, version: int, definitions: list[Definition]) -> None:
        """Adopt a set of indexes at the end of the current entry, unless it is outdated."""
        if version >= (self._next_set[0] if self._next_set else self._context.search_indexes.version):
            self._next_set = version, definitions

    # -- changes

    def touch(self, key: bytes, before: Cell, now: Cell) -> None:
        is_collection = now[VALUE].__class__ is Value or before[VALUE].__class__ is Value
        if is_collection and (numbers := self._context.search_indexes.numbers_for(key)):
            if now[VALUE].__class__ is Value:
                self._context.search_indexes.written.update(numbers)
            self._before_by_key.setdefault(key, before[VALUE])
            self._touched.update(numbers)
            if now[VALUE].__class__ is bytes:  # A batch of plain strings has no `end_command`.
                self._note_changes()
        if self.local.enabled:
            self.local.touch(key, before, now)

    def _note_changes(self) -> None:
        context = self._context
        for number in self._touched:
            context.search_indexes.changed_at[number] = context.index
        self._touched.clear()

    def end_command(self, args: list[bytes]) -> None:
        if self.local.enabled:
            self.local.end_command(args)
        if self._touched:
            if args is EXPIRED or args[:1] == [DELETE_MIGRATED]:  # Searches have stopped seeing these.
                self._touched.clear()
            self._note_changes()
        if args and args[0] in (IMPORT_PART, PATCH, LOAD):
            self._has_copies = True
        # A rewind reports expired keys before the entry's budget and collection IDs begin.
        if len(self._before_by_key) >= KEYS_PER_UPDATE and args is not EXPIRED and not self._has_copies:
            context = self._context
            # A transaction indexes each key once, however often it changes.
            is_inside = context.inside_effects or context.inside_transaction
            if not (is_inside and context.format >= WITH_INDEXING_LIMITS):
                self._update_changed_keys()

    def hold(self) -> None:
        if self.local.enabled:
            self.local.hold()

    def release(self, commands: ReportedCommands) -> None:
        if self.local.enabled:
            self.local.release(commands)

    def put_all(
        self, put: Put, keys: Sequence[bytes], values: Sequence[bytes], expiry_times: Iterable[int]
    ) -> None:
        if self.local.enabled:
            self.local.put_all(put, keys, values, expiry_times)
            return
        for key, data, expires_ms in zip(keys, values, expiry_times, strict=False):
            put(key, data, expires_ms)

    def on_flush(self) -> None:
        """Empty the indexes, whose rows and weight go with those of the keys."""
        self.local.on_flush()
        indexes = self._context.search_indexes
        for number, index in indexes.items():
            indexes[number] = ShardIndex.empty(index.definition, self._context.rows, is_complete=True)
        self._before_by_key = {}
        indexes.discard_deferred()
        indexes.note_change_of_all(self._context.index)
        self._adopt_indexes()

    def on_rewind(self) -> None:
        self._context.search_indexes.note_change_of_all(self._context.index)
        self.local.on_rewind()

    def _update_changed_keys(self) -> None:
        context, indexes, work = self._context, self._context.search_indexes, 0
        changed, self._before_by_key = self._before_by_key, {}
        self._dirtied_bytes -= context.rows.dirty_bytes
        for key, before in changed.items():
            if indexes.deferred:  # This key may be among them, and then `before` is not what was indexed.
                indexes.defer(key)
                continue
            cell = context.dirty.get(key) or context.load(key)
            context.rows.step()
            work += self._update(indexes, key, cell, before, self._spent_visits + work)
        self._spent_visits += work
        self._dirtied_bytes += context.rows.dirty_bytes
        if context.format >= WITH_SEARCH:  # In an older format, a spent budget would reject commands.
            context.add_finished_work(0, work)

    def _update(
        self,
        indexes: Mapping[int, ShardIndex],
        key: bytes,
        cell: Cell,
        before: bytes | Value | None,
        spent_visits: int,
    ) -> int:
        """Update or defer those of some indexes that have a prefix of a key, and return the work done."""
        work, unrelated, spare_visits = 0, len(indexes), inline_visits(self._context) - spent_visits
        for number in self._context.search_indexes.numbers_for(key):
            if number in indexes:
                try:
                    work += self._upkeep(indexes[number]).update(key, cell, before, spare_visits - work)
                except TooMuchWork:
                    self._context.search_indexes.defer(key, number)
                    return work + STEP_VISITS  # A scan must not defer more than the next entry can index.
                unrelated -= 1
        return work if self._context.format >= WITH_FULL_TEXT else work + unrelated

    # -- the start and the end of an entry

    def adopt(self, step: IndexingStep) -> None:
        """Begin an entry with a step that has run."""
        dirty_bytes = self._context.rows.dirty_bytes
        step.adopt()
        self._dirtied_bytes += self._context.rows.dirty_bytes - dirty_bytes
        self._has_worn_out |= any(map(_is_worn_out, self._context.search_indexes.values()))
        for error in step.failures:
            self._on_failure(error)

    def end_entry(self, command_count: int) -> None:
        """Make the indexes current after an entry with this many commands, and index some existing keys."""
        context = self._context
        if self._touched:
            self._note_changes()
        if self._before_by_key:
            self._update_changed_keys()
        dirty_bytes = context.rows.dirty_bytes
        step_visits = MIN_STEP_VISITS + STEP_VISITS_PER_COMMAND * command_count
        if self._next_set is None and (
            self._has_worn_out or any(_is_worn_out(upkeep.index) for upkeep in self._upkeeps.values())
        ):
            indexes = context.search_indexes
            self._next_set = indexes.version, [indexes[number].definition for number in sorted(indexes)]
        if self._next_set is not None:
            self._finish_upkeeps()
            self._replace_indexes(*self._next_set)
            self._next_set, step_visits = None, STEP_VISITS
        step_visits = min(step_visits, STEP_VISITS) if command_count else STEP_VISITS
        if self._unmoved and context.format >= WITH_POSTINGS:
            self._add_trees_of_words()
        if self._incomplete and not context.search_indexes.is_overdue:
            self._index_existing_keys(step_visits)
        elif self.is_indexing and not context.search_indexes.is_overdue:
            self._move_words(step_visits)
        self._finish_upkeeps()
        # The node flushes by this count, and a short entry can change many rows.
        context.generated_bytes += max(0, self._dirtied_bytes + context.rows.dirty_bytes - dirty_bytes)
        self._dirtied_bytes, self._spent_visits, self._has_copies = 0, 0, False
        self.forward_totals()

    def _finish_upkeeps(self) -> None:
        for _, upkeep in sorted(self._upkeeps.items()):
            self._context.weight += upkeep.finish()
            self._has_worn_out |= _is_worn_out(upkeep.index)
        self._upkeeps.clear()

    def _replace_indexes(self, version: int, definitions: list[Definition]) -> None:
        context, indexes = self._context, self._context.search_indexes
        wanted = {definition.number: definition for definition in definitions}
        for number, index in [*indexes.items()]:
            if wanted.get(number) != index.definition or _is_worn_out(index):
                del indexes[number]
                context.weight -= index.weight
                if index.nodes.collection_id:
                    context.rows.delete_value(index.nodes.collection_id)
        for number, definition in wanted.items():
            if number not in indexes:
                indexes[number] = ShardIndex.empty(definition, context.rows, is_complete=not context.keys)
        indexes.version = version
        indexes.note_change_of_all(context.index)
        if not indexes:
            indexes.discard_deferred()
        context.rows.format = max(context.rows.format, WITH_SEARCH)
        self._adopt_indexes()

    def _index_existing_keys(self, max_visits: int) -> None:
        """Advance the oldest incomplete index, and those that are as far as it is.

        Changed keys are indexed wherever they are, so a key that the scan has yet to reach may be up to date.
        """
        context = self._context
        start = self._incomplete[0].next_position
        advancing = {each.definition.number: each for each in self._incomplete if each.next_position == start}
        work, last_hash, next_position = 0, b"", _window_end(context, start or 0, max_visits)
        for place, cell in context.walk_selected(start or 0, next_position or 0, NameFilter(b"*")):
            if work >= max_visits and not place.startswith(last_hash):
                next_position = int.from_bytes(place[:HASH_BYTES], "big")
                break
            last_hash, value = place[:HASH_BYTES], cell[VALUE]
            work += SCANNED_KEY_VISITS
            if value.__class__ is bytes:
                work += len(value) // SCANNED_BYTES_PER_VISIT
                continue
            work += self._update(advancing, place[HASH_BYTES:], cell, value, work)
        for index in advancing.values():
            index.next_position, index.is_unflushed = next_position, True
        self._incomplete = [index for index in self._incomplete if not index.is_complete]
        context.scanned_count += work

    def _add_trees_of_words(self) -> None:
        for index in self._unmoved:
            if index.words is None:
                index.add_words(unmoved_from=b"" if len(index.documents) else None)
                index.is_unflushed = True
                self._context.rows.format = max(self._context.rows.format, WITH_POSTINGS)
        self._unmoved = [index for index in self._unmoved if index.unmoved_from is not None]

    def _move_words(self, max_visits: int) -> None:
        """Give postings to some documents of the oldest index that lacks any. Searches work meanwhile."""
        index = self._unmoved[0]
        work, large_key = self._upkeep(index).move_words(max_visits)
        if large_key is not None:
            self._context.search_indexes.defer(large_key, index.definition.number)
        if index.unmoved_from is None:
            del self._unmoved[0]
        self._context.scanned_count += work

    def _upkeep(self, index: ShardIndex) -> Upkeep:
        if (number := index.definition.number) not in self._upkeeps:
            self._upkeeps[number] = Upkeep(index, self._on_failure, self._is_hidden)
        return self._upkeeps[number]


def _window_end(context: CommandContext, start: int, max_visits: int) -> int | None:
    """Return the hash at which a step over existing keys ends at the latest, or None for the last one.

    Deleted keys are work too, but each replica holds other ones. So the end depends only on replicated
    counts: the range holds about twice the keys that the step can visit, and fewer after many deletions.
    """
    if context.format < WITH_INDEXING_WINDOWS:
        return None
    steps = min(context.deletions.approximate_count // DELETED_KEYS_PER_STEP, MAX_STEPS_FOR_DELETED)
    width = (2 * max_visits << 64) // (SCANNED_KEY_VISITS * max(1, context.keys))
    end = start + min(width, (1 << 64) // (1 + steps) + 1)
    return None if end >> 64 else end


def inline_visits(context: CommandContext) -> float:
    """Return the work of indexing beyond which the current log entry defers keys."""
    return INLINE_VISITS if context.format >= WITH_DEFERRED_INDEXING else inf


def _is_worn_out(index: ShardIndex) -> bool:
    return index.nodes.last_row >= WORN_OUT_ROW
