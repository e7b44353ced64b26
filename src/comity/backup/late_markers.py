"""Finds the place of an event in a log whose marker came late.

A node waits only a second for a marker, and then records the event and runs the command. The marker can thus
follow the command's effect. A batch that was routed by the catalogue with the event serves instead: it too
follows every write that was acknowledged before the command.
"""

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from comity.replica import NEVER, Committed, EntryKind
from comity.store.commands.catalogue import NAME as CATALOGUE_COMMAND
from comity.store.payloads.batches import Batch, decode_batch, decode_proposal


def _batches(entry: Committed) -> list[Batch]:
    with suppress(msgspec.MsgspecError):
        if entry.kind == EntryKind.COMMAND:
            return [decode_batch(data) for data in decode_proposal(entry.payload).batches]
    return []


class LateMarkers:
    """Reads the entries of all logs up to their markers. `token` is that of the event."""

    def __init__(self, token: bytes) -> None:
        self._token = token
        self._replaced_version = NEVER
        """The version of the catalogue to which the event was added."""
        self._first_indexes = defaultdict[int, dict[int, int]](dict)
        """For each group, the first entry with a batch of each catalogue version."""

    def note(self, group: int, entry: Committed) -> None:
        """Take a group's next entry."""
        for batch in _batches(entry) if group or self._token in entry.payload else ():
            if group:
                self._first_indexes[group].setdefault(batch.version, entry.index)
                continue
            for args in batch.commands:
                if args[:1] == [CATALOGUE_COMMAND] and self._token in args[-1]:
                    self._replaced_version = min(self._replaced_version, int(args[1]))

    def forget(self, group: int) -> None:
        """Forget a log whose copy starts over, perhaps with another history."""
        self._first_indexes.pop(group, None)

    def corrected(self, markers: Mapping[int, int]) -> dict[int, int]:
        """Return the indexes of the markers, with each late one moved back."""
        found = dict(markers)
        for group in markers:
            for version, index in self._first_indexes[group].items():
                if version > self._replaced_version:
                    found[group] = min(found[group], index - 1)
        return found
