"""Reads which fronts serve the etcd stores that this node leads; see `comity.keyspaces.front_roster`."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import hiredis

from comity.formats.keyspace_names import store_key
from comity.keyspaces import spared, stores
from comity.keyspaces.front_roster import UNATTENDED, is_front, roster_key
from comity.keyspaces.write_state import state_of
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.observe.etcd_fronts import StoreFronts
from comity.store.errors import EngineError

MAX_LISTED, MAX_URL_BYTES = 100, 300


@dataclass(eq=False)
class FrontsReport:
    """The source of `NodeSample.etcd_fronts`."""

    router: KeyRouter
    metadata: MetadataGroup
    _version: int = -1
    _reserved: tuple[str, ...] = ()
    _unmarked: tuple[str, ...] = ()
    """The keyspaces that may hold a store without being reserved, as of the catalogue's `_version`."""

    def by_keyspace(self) -> dict[str, StoreFronts]:
        """Return the fronts of each store. While it takes no writes they cannot register, nor need they."""
        catalogue = self.metadata.catalogue
        writes = state_of(catalogue)
        if writes.follower or (writes.is_blocked and not writes.spares_stores):
            return {}
        if self._version != catalogue.version:
            self._version, self._reserved = catalogue.version, spared.reserved_in(catalogue)
            self._unmarked = tuple(
                name for name in catalogue.shard_maps() if stores.may_be_store(catalogue, name)
            )
        return {
            name: found
            for name in (*self._reserved, *self._unmarked)
            if (found := self._fronts_of(name)) is not None
        }

    def _fronts_of(self, name: str) -> StoreFronts | None:
        key = store_key(name)
        group = self.router.tables[0].route_key(key)
        if not (isinstance(group, LogReplicaBase) and group.is_leader):
            return None
        match self._read(b"REV.INFO", key):
            case [revision, _, leases, _, _, _, _, cluster, *_] if revision and (
                cluster or name in self._reserved
            ):
                live, roster = (
                    self._read(b"HKEYS", stores.fronts_key(name)),
                    self._read(b"HKEYS", roster_key(name)),
                )
                if live is not None and roster is not None:
                    down = {*filter(is_front, roster)}.difference(live)
                    return StoreFronts(
                        _listed(live), _listed(down), leases, UNATTENDED in roster and not down
                    )
        return None

    def _read(self, command: bytes, key: bytes) -> list[Any] | None:
        """Return the reply of the local replica, or None if there is none or it fails."""
        group = self.router.tables[0].route_key(key)
        if not isinstance(group, LogReplicaBase) or group.installing_snapshot:
            return None
        reader = hiredis.Reader()
        with suppress(EngineError):  # A failed disk must not prevent the status that reports it.
            reader.feed(b"".join(group.machine.read([[command, key]], 2)))
        reply = reader.gets()
        return reply if isinstance(reply, list) else None


def _listed(urls: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(url[:MAX_URL_BYTES].decode(errors="replace") for url in sorted(urls)[:MAX_LISTED])
