"""The settings that a restore in place brings back, and the memory limit that its keys must fit."""

import json
import time
from collections.abc import Iterable, Mapping

from comity import protocols
from comity.backup.image import Image
from comity.formats.keyspace_names import key_prefix
from comity.keyspaces.catalogue import DEFAULT
from comity.node.control.unsupported_settings import exemptions
from comity.node.groups.memory_budget import EMPTY_KEYSPACE_BYTES
from comity.node.runtime.dynamic_config import SETTINGS
from comity.ops.redis_connection import execute
from comity.store.engines.layout import VALUE, Cell
from comity.store.state.write_back_cache import weight_of
from comity.store.values.field_ttl import has_expired


def live_settings(url: str) -> dict[str, str]:
    """Return the cluster-wide settings. One with a keyspace prefix appears only if it is set."""
    return {name: each["value"] for name, each in json.loads(execute(url, "CONFIG", "DESCRIBE")).items()}


def dropped_settings(image: Image, keyspace: str, live: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that a drop of a keyspace has removed, and that are still unset."""
    stored = image.catalogue.settings | exemptions(image.catalogue, protocols.load())
    return {name: stored[name] for name in stored if name.rpartition(":")[0] == keyspace and name not in live}


def memory_limit(settings: Mapping[str, str], keyspace: str, *, has_log: bool) -> int:
    """Return the `maxmemory` that is enforced in a keyspace, or 0."""

    def value_of(name: str) -> str:
        inherited = SETTINGS[name].default if key_prefix(keyspace) else settings[name]
        return inherited if keyspace == DEFAULT else settings.get(f"{keyspace}:{name}", inherited)

    return int(value_of("maxmemory")) if has_log or value_of("maxmemory-policy").startswith("allkeys") else 0


def needed_bytes(image: Image, groups: Iterable[int], cells: Iterable[tuple[bytes, Cell]]) -> int:
    """Return the size that `maxmemory` counts for some keys of an image, and for their groups' indexes."""
    now_ms = time.time_ns() // 1_000_000
    indexes = (index for number in groups for index in image.machines[number].context.search_indexes.values())
    keys = sum(weight_of(key, cell[VALUE]) for key, cell in cells if not has_expired(cell, now_ms))
    return EMPTY_KEYSPACE_BYTES + keys + sum(index.weight for index in indexes)
