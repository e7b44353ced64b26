"""Stored settings that have no effect in the replication mode of a keyspace.

`KEYSPACE EXPLAIN`, `comity doctor` and the alert `setting-ineffective` all report what this module finds.
"""

from collections.abc import Iterator

from comity.keyspaces.catalogue import DEFAULT, Catalogue
from comity.keyspaces.options import AnyProtocol, is_log_replicated
from comity.node.control.unsupported_settings import unsupported_settings
from comity.node.groups.router import KeyRouter
from comity.node.runtime.dynamic_config import DynamicConfig
from comity.placement import HASH


def ineffective_settings(
    settings: DynamicConfig, catalogue: Catalogue, router: KeyRouter
) -> dict[str, list[str]]:
    """Return for each affected keyspace one sentence per setting that has no effect on it."""
    found: dict[str, list[str]] = {}
    if not settings.overrides:
        return found
    if any(f"{DEFAULT}:{name}" in settings.overrides for name in ("maxmemory", "maxmemory-policy")):
        found[DEFAULT] = ["settings with the prefix `default:` have no effect: set them without a prefix"]
    for group in router.byzantine_replicas.values():
        if settings.number("maxmemory", group.name):
            found[group.name] = [f"{group.name}:maxmemory has no effect: Byzantine keyspaces never evict"]
    for name, shards in catalogue.shard_maps().items():
        number = shards.groups[0]
        protocol = router.serving_handle(number).protocol
        if number not in router.unsupported and not is_log_replicated(protocol):
            found[name] = list(
                _ineffective_without_log(settings, name, protocol, hashed=shards.partition == HASH)
            )
    return {name: sentences for name, sentences in found.items() if sentences}


def _ineffective_without_log(
    settings: DynamicConfig, name: str, protocol: AnyProtocol, *, hashed: bool
) -> Iterator[str]:
    """Yield the warnings for a keyspace that has no log. `hashed` means that it is hash-partitioned."""
    mode = protocol.name
    for setting, reason in unsupported_settings(settings, name, protocol).items():
        yield f"{setting} has no effect in {mode}: {reason}"
    if hashed and "comity-shard-bytes" in settings.overrides and settings.number("comity-shard-bytes"):
        yield f"comity-shard-bytes has no effect: {mode} shards are not split by size"
