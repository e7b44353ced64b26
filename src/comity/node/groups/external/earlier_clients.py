"""Finds the CLIENT ONCE requests that were executed before a keyspace moved to its present backend.

A migration leaves their records with the metadata group, as it does for every mode without a log. They
precede the cutover in that log, so a node that serves the keyspace has them. A client's first new request
stores them in its row, which is all that counts from then on.
"""

from dataclasses import dataclass

from comity.formats.keyspace_names import is_database_keyspace, key_prefix
from comity.node.groups.router import KeyRouter
from comity.store.sessions.client_sessions import ClientRecord, SessionTable, convert_for_keyspace_migration
from comity.store.sessions.receipts import StoredReceipts


@dataclass(frozen=True)
class EarlierClients:
    """The metadata group's client sessions, as far as they concern one keyspace."""

    router: KeyRouter
    keyspace: str

    def copy_to(self, table: SessionTable, client: bytes, now_ms: int) -> None:
        """Add a client's record and tombstone to `table`, without counting that as a change."""
        sessions = self.router.default.machine.context.clients
        if sessions.expired.has_tombstone(client):
            table.expired.add(client, now_ms)
        if (row := sessions.rows.get(client)) is not None and (record := self._share_of(row.record())):
            table.merge(client, record, now_ms)
            table.changed_clients.pop(client, None)

    def _share_of(self, record: ClientRecord) -> ClientRecord | None:
        if prefix := key_prefix(self.keyspace):
            return convert_for_keyspace_migration(record, prefix)
        if not is_database_keyspace(self.keyspace) or 0 in self.router.swap_epochs:
            return record
        # What the metadata group has executed itself was meant for database 0, which has the same key names.
        if (receipts := record.receipts) is None or not receipts.inherited:
            return None
        return ClientRecord(0, record.used, {}, StoredReceipts([], receipts.inherited, receipts.floors))
