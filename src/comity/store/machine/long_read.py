"""A read that takes too long for the event loop, and runs on another thread instead.

No command estimates its cost. A read starts on the applied state like any other, and is abandoned once its
reports of progress show that it is long. The same handler then starts again on a view of that state.

A log entry cannot yield. So before a pipeline or a MULTI is logged, its reads of large keys are tried on the
applied state. A long one leaves its pipeline's batch, or moves a MULTI that only reads to a snapshot. A short
one runs twice, and keeps its shared round trip.
"""

from collections.abc import Callable
from typing import cast

from comity.store.command_table import INTERNAL, INTERNAL_READS_OF_ANY_KEY, TABLE, keys_of
from comity.store.engines.layout import VALUE
from comity.store.execution import FailureHandler, ReadAbandoned, read_all
from comity.store.limits import HELD_BYTES_PER_ELEMENT
from comity.store.search.replica import indexes_read_by, snapshot_read_by
from comity.store.state.context import CommandContext
from comity.store.state.view import KeysView
from comity.store.state.write_back_cache import weight_of
from comity.store.values.rows import ignore_progress

_ANY_KEY_FLAGS = frozenset({"lists_keys", "reads_any_key"})
COPIES = 2
"""A read holds what it has loaded this many times: in pieces, and in its reply."""
MAX_FIRST_BYTES = 8 << 20
"""About the most that a read holds at its first report of progress."""
MAX_LOADED_KEYS = 4096
"""A read of more keys gets a view of all keys, because loading its own would hold the event loop."""


def can_read_view(args: list[bytes]) -> bool:
    """Return whether a read needs only what `KeysView` has. The others limit their own work."""
    name = args[0].upper()
    return name in INTERNAL_READS_OF_ANY_KEY or (name in TABLE and not name.startswith(b"COMITY."))


class LongRead:
    """One command with its view. Only `run` may be called on another thread."""

    def __init__(
        self, source: CommandContext, args: list[bytes], protocol: int, draw: int, is_wide: bool = False
    ) -> None:
        command = TABLE.get(args[0].upper()) or INTERNAL[args[0].upper()]
        self._args, keys = args, keys_of(command, args)
        self._is_wide = is_wide or len(keys) > MAX_LOADED_KEYS
        self._versions = {} if self._is_wide else {key: source.version(key)[0] for key in keys}
        reads_any_key = self._is_wide or not _ANY_KEY_FLAGS.isdisjoint(command.flags)
        self._snapshots = source.search_indexes.snapshots
        self._snapshot = self._snapshots.take(snapshot_read_by(args)) if self._snapshots else None
        if self._snapshot is None:
            view = KeysView(source, None if reads_any_key else keys, indexes=indexes_read_by(args))
        else:
            view = cast("KeysView", self._snapshot.view)
            view.reset_work_counters()
            view.held_bytes = 0
        self._view = view
        view.set_protocol(protocol)
        view.random_counter = draw << 32
        self._counts_memory = args[0].upper() in INTERNAL_READS_OF_ANY_KEY
        self._announced_bytes = 0
        cells = [(key, view.flushing.get(key) or source.load(key)) for key in self._versions]
        self._weight = sum([weight_of(key, cell[VALUE]) for key, cell in cells])
        if self._is_wide:
            self._weight = source.limits.answer_bytes
        self.first_bytes = min(self._weight, MAX_FIRST_BYTES)
        """The estimated memory of the read at its first checkpoint."""
        self.reply: bytes | None = None
        """The result of `run`, or None if it was cancelled or has failed."""
        self.error: Exception | None = None
        """An unexpected exception of `run`."""
        self.is_cancelled = False

    def run(
        self, is_unwanted: Callable[[], bool], checkpoint: Callable[[int, int], None] = lambda *_: None
    ) -> None:
        """Execute the command, unless it is cancelled or `is_unwanted` returns True in the meantime.

        At each report of progress, call `checkpoint` with the estimated bytes held now and by the next.
        """

        def check(upcoming_elements: int) -> None:
            if not (self.is_cancelled or is_unwanted()):
                checkpoint(*self._estimate_bytes(upcoming_elements))
            if self.is_cancelled or is_unwanted():
                raise ReadAbandoned

        def failed(args: list[bytes], error: Exception) -> bytes:
            self.error = None if self.is_cancelled else error
            raise ReadAbandoned

        self._view.rows.on_progress = check
        try:
            check(0)
            self.reply = self._execute(failed)
        except ReadAbandoned:
            return
        finally:
            self._view.rows.on_progress = ignore_progress

    def _execute(self, failed: FailureHandler) -> bytes:
        replies: list[bytes] = []
        self._view.is_local_read = not self._view.has_fixed_format
        read_all(self._view, [self._args], 1, failed, replies)
        return replies[0]

    def _estimate_bytes(self, upcoming_elements: int) -> tuple[int, int]:
        """An internal read counts what it keeps. Any other is taken to keep all that it visits."""
        view = self._view
        if self._counts_memory:
            return view.held_bytes, view.held_bytes
        held = max(self._announced_bytes, COPIES * min(view.loaded_bytes, self._weight))
        elements = max(upcoming_elements, view.scanned_count)
        self._announced_bytes = max(held, HELD_BYTES_PER_ELEMENT * elements + view.generated_bytes)
        return held, self._announced_bytes

    def is_current(self, source: CommandContext) -> bool:
        """Return whether the command's keys are known to be the same in `source` as in the view."""
        if self._is_wide:
            return (source.index, source.now_ms) == (self._view.index, self._view.now_ms)
        return all(source.version(key)[0] == version for key, version in self._versions.items())

    def close(self, failed: FailureHandler) -> None:
        """Release the view after `run` has returned, and let `failed` turn an exception into the reply."""
        if self._snapshot is None:
            self._view.close()
        else:
            self._snapshots.put_back(self._view.search_indexes.snapshot_name, self._snapshot)
        if self.error is not None:
            self.reply = failed(self._args, self.error)
