"""Copies a group's table of client sessions, which deduplicates retried requests (CLIENT ONCE), to the
targets of a migration, as `COMITY.REMEMBER` commands.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

import msgspec

from comity.store.commands.migration import IMPORT_SESSIONS
from comity.store.sessions.client_sessions import (
    ClientRecord,
    SessionTable,
    convert_for_keyspace_migration,
    encodable_record,
)

CLIENTS_PER_COMMAND = 256
EXPIRED_SESSIONS_PER_COMMAND = 5000
TICKET_BYTES_PER_COMMAND = 4 << 20
"""A command ends once the replies of its tickets exceed this size."""

_encode = msgspec.msgpack.Encoder().encode


class ClientExport:
    """An incremental export of the client session table with which a group deduplicates retried requests.

    `prefix` is the key prefix of the keyspace that migrates, if the table is read from or written to a group
    that serves another keyspace. Otherwise it is empty.
    """

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._exported_use_count = -1
        """The session table's use counter at the last export, from which the next export continues; -1 before
        the first.
        """

    def commands(self, clients: SessionTable, forgotten: Sequence[bytes] = ()) -> Iterator[list[bytes]]:
        """Yield commands for the whole table on the first call, and later for the changes since the previous
        call.

        `forgotten` holds the records of expired sessions that were flushed to storage since the first call.
        """
        first = self._exported_use_count < 0
        records, self._exported_use_count = (
            clients.sessions_used_since(self._exported_use_count),
            clients.lru_clock,
        )
        sizes = clients.channels.large.copy()
        traces = [*forgotten, *clients.expired.unflushed_tombstones()]
        for at in range(0, max(len(records), len(traces)), CLIENTS_PER_COMMAND):
            end = at + CLIENTS_PER_COMMAND
            start, size = at, 0
            for position, (client, _) in enumerate(records[at:end], at):
                if size > TICKET_BYTES_PER_COMMAND:
                    yield self._command(records[start:position], [])
                    start, size = position, 0
                size += sizes.get(client, 0)
            yield self._command(records[start:end], traces[at:end])
        place = b""
        while first and (
            found := list(islice(clients.expired.flushed_tombstones(place), EXPIRED_SESSIONS_PER_COMMAND))
        ):
            yield self._command([], found)
            place = found[-1] + b"\0"

    def _command(self, records: list[tuple[bytes, ClientRecord]], traces: list[bytes]) -> list[bytes]:
        """Build one import command from live sessions (`records`) and tombstones of expired ones
        (`traces`).
        """
        if self._prefix:
            records = [
                (client, convert_for_keyspace_migration(record, self._prefix)) for client, record in records
            ]
        return import_command(records, traces)


def import_command(records: list[tuple[bytes, ClientRecord]], traces: list[bytes]) -> list[bytes]:
    """Return the command that adds sessions and tombstones to a group's table."""
    encodable = [(client, encodable_record(record)) for client, record in records]
    return [IMPORT_SESSIONS, _encode(encodable), _encode(traces)]
