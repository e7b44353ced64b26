"""Finds the uncached records that commands need, without changing anything.

The keys follow from the arguments. Which rows of a large collection or an index a command needs depends on
the data, so such a command is *rehearsed*: it runs on an overlay that is then discarded.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from comity.store.command_table import COMMANDS_READING_UNDECLARED_KEYS
from comity.store.engines import EngineView
from comity.store.execution import ENVIRONMENT_ERRORS, ReadAbandoned, execute_guarded
from comity.store.machine.footprint import Footprint
from comity.store.machine.indexer import inline_visits
from comity.store.scripts.overlay import Overlay
from comity.store.search.replica import TooMuchWork, Upkeep
from comity.store.state.context import CommandContext
from comity.store.state.vector_cache import VectorJournal
from comity.store.state.view import KeysView
from comity.store.values.node import ENTRY_BYTES, Node
from comity.store.values.rows import STEPS_PER_REPORT, Rows
from comity.store.values.tree import Tree
from comity.store.values.value import Value

MIN_GUESSED_ARGUMENTS = 8
"""The arguments of a longer command are looked up as members of its collection, so that its reads overlap."""
MAX_GUESSES = 4096
MAX_REHEARSED_BYTES = 16 << 20
"""A rehearsal on a thread ends once it has read this much, which bounds the memory of its hold."""


def missing_rows(context: CommandContext, footprint: Footprint) -> list[bytes] | None:
    """Return further records that must be fetched once the keys are in memory, or None if finding them
    takes too long for the event loop. Fetching these may reveal more.
    """
    rows = context.rows
    missing = (
        [] if context.ordered_index is None else _missing_leaves(context.ordered_index.tree, footprint.keys)
    )
    on_progress, rows.on_progress = rows.on_progress, _abandon
    stage: _Stage | None = None
    try:
        for args, keys in _commands_with_rows(context, footprint):
            stage = stage or _Stage(context, footprint)
            rows.steps_left = stage.overlay.rows.steps_left = STEPS_PER_REPORT
            if missed := rows.reader.attempt(partial(stage.run, args, keys)):
                stage = None  # The command may be half done.
                missing += missed
                if (
                    len(args) > MIN_GUESSED_ARGUMENTS
                    and (value := _large_value(context, keys[0])) is not None
                ):
                    missing += _missing_leaves(value.trees[0], args[2:])
    except ReadAbandoned:
        return missing or None
    except ENVIRONMENT_ERRORS:
        raise
    except Exception:  # noqa: BLE001 - the real run decides what a failure means
        return missing
    finally:
        rows.on_progress = on_progress
    return missing


def missing_for_long_run(context: CommandContext, footprint: Footprint) -> list[bytes]:
    """Return rows that long commands are likely to need: all rows of collections of moderate size, and
    otherwise those of the arguments. A thread would read them one by one. Fetching these may reveal more.
    """
    missing: list[bytes] = []
    room, seen = MAX_REHEARSED_BYTES, set()
    for args, keys in footprint.commands:
        for key in keys:
            if key in seen or (value := _large_value(context, key)) is None:
                continue
            seen.add(key)
            if (size := value.rows.content_bytes + ENTRY_BYTES * len(value.trees[0])) <= room:
                room -= size
                missing += [row for tree in value.trees for row in _missing_below(context.rows, tree.root)]
            elif len(args) > MIN_GUESSED_ARGUMENTS:
                missing += _missing_leaves(value.trees[0], args[2:])
    return missing


def _missing_below(rows: Rows, node: Node) -> list[bytes]:
    if node.counts is None:
        return []
    if (missing := rows.uncached(node.values)) or rows.load(node.values[0]).counts is None:
        return missing
    return [row for number in node.values for row in _missing_below(rows, rows.load(number))]


def _abandon(upcoming_elements: int) -> None:
    raise ReadAbandoned


def _missing_leaves(tree: Tree, members: list[bytes]) -> list[bytes]:
    rows, missing = tree.nodes.rows, []
    if tree.root.keys:
        for member in members[:MAX_GUESSES]:
            rows.steps_left = STEPS_PER_REPORT
            missing += rows.reader.attempt(partial(tree.__contains__, member))
    return missing


def _large_value(context: CommandContext, key: bytes) -> Value | None:
    value = (context.dirty.get(key) or context.load(key))[0]
    return value if isinstance(value, Value) and value.rows.collection_id else None


def _commands_with_rows(
    context: CommandContext, footprint: Footprint
) -> Iterator[tuple[list[bytes], list[bytes]]]:
    indexes = context.search_indexes
    for args, keys in footprint.commands:
        for key in keys:
            if _large_value(context, key) is not None or (indexes and indexes.numbers_for(key)):
                yield args, keys
                break
        else:
            if args[0].upper() in COMMANDS_READING_UNDECLARED_KEYS:
                yield args, keys


class _Stage:
    """A disposable copy of a group's keys and search indexes."""

    def __init__(self, below: CommandContext, footprint: Footprint) -> None:
        self.overlay = overlay = Overlay(below)
        overlay.index = footprint.index or overlay.index  # It seeds the choices of SPOP.
        overlay.now_ms = max(overlay.now_ms, footprint.now_ms)
        self._upkeeps, self._spare_visits = [], inline_visits(below)
        indexes = below.search_indexes
        for index in indexes.on_rows(overlay.rows, indexes.numbers_for_any(footprint.keys)).values():
            index.vector_journals = {field: VectorJournal() for field in index.vector_journals}
            self._upkeeps.append(Upkeep(index, lambda _: None))

    def run(self, args: list[bytes], keys: list[bytes]) -> None:
        overlay = self.overlay
        overlay.reset_work_counters()
        values = {key: (overlay.dirty.get(key) or overlay.load(key))[0] for key in keys}
        execute_guarded(overlay, args)
        try:
            for upkeep in self._upkeeps:
                for key, before in values.items():
                    if cell := overlay.dirty.get(key):
                        self._spare_visits -= upkeep.update(key, cell, before, self._spare_visits)
                upkeep.finish()
        except TooMuchWork:
            self._upkeeps = []  # The entry will defer the rest to a thread, which may wait for the disk.


class _RecordingView:
    """An `EngineView` that lists the records that are read from it."""

    def __init__(self, view: EngineView, is_unwanted: Callable[[], bool]) -> None:
        self._view, self._is_unwanted, self._size = view, is_unwanted, 0
        self.scan, self.scan_bounded, self.close = view.scan, view.scan_bounded, view.close
        self.records: dict[bytes, bytes | None] = {}

    def get(self, key: bytes) -> bytes | None:
        if key not in self.records:
            if self._size > MAX_REHEARSED_BYTES or self._is_unwanted():
                raise ReadAbandoned
            record = self.records[key] = self._view.get(key)
            self._size += len(key) + len(record or b"")
        return self.records[key]


class LongRehearsal:
    """A rehearsal on a view, which waits for the disk. Only `run` may be called on another thread."""

    def __init__(self, source: CommandContext, footprint: Footprint, is_unwanted: Callable[[], bool]) -> None:
        self._footprint = footprint
        self._stored = _RecordingView(source.engine.view(), is_unwanted)
        self._view = KeysView(source, footprint.keys, self._stored)
        indexes = source.search_indexes
        self._view.search_indexes = indexes.on_rows(self._view.rows, indexes.numbers_for_any(footprint.keys))

    def run(self) -> None:
        """Run the commands. A failure only ends the rehearsal: the real run will meet it again."""
        with suppress(ReadAbandoned, Exception):
            stage = _Stage(self._view, self._footprint)
            for args, keys in _commands_with_rows(self._view, self._footprint):
                stage.run(args, keys)

    def close(self) -> list[bytes]:
        """Release the view, and return the engine keys that were read. Their records may be stale by now."""
        self._view.close()
        return list(self._stored.records)
