"""Records a finished cutover in a hidden key of a comity destination, so that every importer can see it.

A marker file protects only on its own machine, and recognizes servers by their addresses. But a service that
restarts the import may do so anywhere, and passes `--replace-all` every time.
"""

from contextlib import suppress
from functools import partial

import redis

from comity.ops.errors import CommandError
from comity.ops.follow.comity_block import write_state
from comity.ops.importer.identity import first_selected_database, selected_prefix
from comity.ops.importer.import_record import TTL_S
from comity.ops.transfer.connection import is_error
from comity.ops.transfer.target import Target
from comity.store.state.probe_keys import make_probe_key

UNKNOWN = b"unknown"
"""Stands for the last write block if the user may not ask for it."""


class CutoverRecord:
    """The record for one selection of keys. A write block, as in a cutover back, outdates it."""

    def __init__(self, target: Target, match: bytes | None = None) -> None:
        """`match` selects other keys than the target's."""
        match = target.match if match is None else match
        database = first_selected_database(target)
        self._call, self._number = partial(target.call, database), target.database_for(database)
        stem = b"%bcomity-cutover-%b" % (selected_prefix(match), match.hex().encode())
        self._key = make_probe_key(stem)

    def exists(self) -> bool:
        """Return whether the keys have had a cutover, and have accepted writes ever since."""
        if not isinstance(recorded := self._call(b"GET", self._key), bytes):
            return False
        return recorded == (present := self._last_block()) or UNKNOWN in (recorded, present)

    def require_none(self) -> None:
        """Raise `CommandError` if the record `exists`."""
        if self.exists():
            raise CommandError(
                "an import into these keys has finished with a cutover, and following a source would undo "
                f"their later writes; if you want that, delete the key {self._key.decode(errors='replace')} "
                f"in the destination's database {self._number}, and pass --replace-all",
                2,
            )

    def write(self) -> str:
        """Record a cutover. Return why that has failed, or ""."""
        reply = self._call(b"SET", self._key, self._last_block(), b"EX", TTL_S)
        return str(reply) if is_error(reply) else ""

    def _last_block(self) -> bytes:
        try:
            return b"%d" % write_state(self._call).since
        except redis.ResponseError:
            return UNKNOWN


def cutover_objection(target: Target) -> str:
    """Return why an import without --follow must not write, if a cutover has covered its keys, or ""."""
    with suppress(redis.ResponseError):  # The destination may lack the database.
        if target.limits.is_comity and any(
            CutoverRecord(target, each).exists() for each in {b"*", target.match}
        ):
            return (
                "an import into these keys has finished with a cutover, and this one could undo later writes"
            )
    return ""
