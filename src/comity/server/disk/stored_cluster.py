"""Reads what a data directory knows of its cluster, without changing a byte of it."""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from comity.keyspaces import gateways
from comity.keyspaces.catalogue import CatalogueDecoder
from comity.node.storage.wal import WriteAheadLog
from comity.protocols.raft import records
from comity.replica import EntryKind, Member, Members, UnusableRecord, decode_members
from comity.replica.core import Recovered
from comity.replica.logged.recovery import LogRecovery
from comity.security.ciphers import WrongKeyError
from comity.server.config import ServerConfig
from comity.store.engines import layout
from comity.store.errors import StoreError
from comity.store.persistence.meta import EMPTY, Meta, decode_meta


class StoredCluster(NamedTuple):
    """The cluster according to one node's replica of the metadata group."""

    members: dict[int, list[str]]
    """The peer addresses of each other member. Gateways are left out, because they hold no data."""
    position: tuple[int, int]
    """The term and the index of the last log entry."""
    format: int
    """The format of the stored catalogue. After a kill, it can be newer than that of the WAL."""


def read_stored_cluster(
    settings: ServerConfig, given: Sequence[Member], state_path: str, wal: WriteAheadLog
) -> StoredCluster:
    """Return the newest membership in the log, the stored state or the settings.

    `given` has the addresses that the operator has passed, also for members that joined later.
    If the stored state is damaged, every node that the WAL has met counts as a member.
    """
    stored, recovery = _read_meta(state_path, wal), LogRecovery()
    meta, listed = stored or EMPTY, settings.membership()
    recovered = Recovered(records=wal.peek_recovered(0), applied=meta.applied, applied_term=meta.term)
    with suppress(UnusableRecord):  # The start reports it, or repairs it.
        list(recovery.read(recovered, records.decode, "Raft"))
    log = recovery.log
    changes = [each.payload for each in log.after(meta.applied) if each.kind == EntryKind.MEMBERS]
    if encoded := changes[-1] if changes else meta.members:
        members = decode_members(encoded)
    else:
        members = Members(tuple({*(each.node for each in listed), *(() if stored else wal.directories)}))
    catalogue, _ = CatalogueDecoder().read(meta.catalogue)
    left_out = {settings.node, *gateways.first_start_counts(catalogue, members)}
    known = [*given, *listed, *members.known]
    addresses = {node: _addresses(node, known) for node in members.everyone() if node not in left_out}
    return StoredCluster(addresses, (log.last_term, log.last), catalogue.format)


def _addresses(node: int, known: list[Member]) -> list[str]:
    return list(dict.fromkeys(each.peer for each in known if each.node == node and each.peer))


def _read_meta(state_path: str, wal: WriteAheadLog) -> Meta | None:
    """Return the metadata group's meta record, or None if it cannot be read."""
    from comity.server.forked_rocksdb import prepare_rocksdb
    from comity.store.engines.rocksdb import peek

    prepare_rocksdb()
    key = layout.meta_key(0)
    with suppress(StoreError, WrongKeyError, msgspec.DecodeError):
        if (data := peek(state_path, key)) is None:
            return EMPTY
        return decode_meta(data if wal.cipher is None else wal.cipher.decrypt(data, key), 0)
    return None
