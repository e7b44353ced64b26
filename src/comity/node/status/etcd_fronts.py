"""Reads which fronts serve an etcd store; see `comity.keyspaces.front_roster`."""

from collections.abc import Iterable
from contextlib import suppress

from comity.formats.keyspace_names import store_key
from comity.formats.reply_arrays import texts_in
from comity.keyspaces import spared
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.front_roster import UNATTENDED, is_front, roster_key
from comity.keyspaces.stores import fronts_key
from comity.keyspaces.write_state import state_of
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.observe.etcd_fronts import StoreFronts
from comity.store.errors import EngineError

MAX_LISTED, MAX_URL_BYTES = 100, 300


def fronts_by_keyspace(
    router: KeyRouter, catalogue: Catalogue, names: Iterable[str]
) -> dict[str, StoreFronts]:
    """Return the fronts of the stores in these keyspaces, as the local replicas know them. While the stores
    take no writes, fronts cannot register, and there is nothing to report.
    """
    writes = state_of(catalogue)
    if writes.follower or (writes.is_blocked and not writes.spares_stores):
        return {}
    return {name: found for name in names if (found := _fronts_of(router, catalogue, name)) is not None}


def _fronts_of(router: KeyRouter, catalogue: Catalogue, name: str) -> StoreFronts | None:
    if (info := _read(router, b"REV.INFO", store_key(name))) is None:
        return None
    leases, opened_by = int(info[2]), info[7]
    if not opened_by and spared.mark_of(catalogue, name) != spared.RESERVED:
        return None  # It is a Redis application's map.
    live, roster = (_read(router, b"HKEYS", key(name)) for key in (fronts_key, roster_key))
    if live is None or roster is None:
        return None
    down = {*filter(is_front, roster)}.difference(live)
    return StoreFronts(_listed(live), _listed(down), leases, UNATTENDED in roster and not down)


def _read(router: KeyRouter, command: bytes, key: bytes) -> list[bytes] | None:
    """Return the reply of the local replica, or None if there is none or it fails."""
    group, reply = router.tables[0].route_key(key), b""
    if isinstance(group, LogReplicaBase) and not group.installing_snapshot:
        with suppress(EngineError):  # A failed disk must not prevent the status that reports it.
            reply = b"".join(group.machine.read([[command, key]], 2))
    return texts_in(reply) if reply[:1] == b"*" else None


def _listed(urls: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(url[:MAX_URL_BYTES].decode(errors="replace") for url in sorted(urls)[:MAX_LISTED])
