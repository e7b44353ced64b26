"""Settings that are accepted but have no effect in the replication mode of a keyspace.

`KEYSPACE EXPLAIN`, `comity doctor` and the alert `setting-ineffective` all report what this module finds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from comity.formats.versions import WITH_RELAYED_EVENTS
from comity.keyspaces.catalogue import DEFAULT, Catalogue
from comity.keyspaces.options import AnyProtocol, is_external, is_log_replicated
from comity.node.groups.memory_budget import is_enforced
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
    if settings.text("notify-keyspace-events") and router.default.context.format < WITH_RELAYED_EVENTS:
        voters = router.default.core.members.voters
        for name, nodes in _nodes_without_replica(catalogue, router, voters).items():
            where = ", ".join(map(str, sorted(nodes)))
            found.setdefault(name, []).append(
                f"notify-keyspace-events has no effect for keys that a node does not hold (node {where})"
            )
    return {name: sentences for name, sentences in found.items() if sentences}


def _nodes_without_replica(
    catalogue: Catalogue, router: KeyRouter, voters: Collection[int]
) -> dict[str, set[int]]:
    """Return for each log-replicated keyspace the voters that lack a replica of at least one of its
    shards.
    """
    found: dict[str, set[int]] = {}
    retired = catalogue.retired_groups()
    for group in [each for each in catalogue.keyspaces.values() if each.number not in retired]:
        if router.serving_handle(group.number).has_log and (others := set(voters).difference(group.nodes)):
            found.setdefault(group.keyspace, set()).update(others)
    return found


def _ineffective_without_log(
    settings: DynamicConfig, name: str, protocol: AnyProtocol, *, hashed: bool
) -> Iterator[str]:
    """Yield the warnings for a keyspace that has no log. `hashed` means that it is hash-partitioned."""
    policy, mode = settings.text("maxmemory-policy", name), protocol.name
    if settings.number("maxmemory", name) and not is_enforced(protocol, policy):
        if is_external(protocol):
            yield f"{name}:maxmemory has no effect: an external backend stores the keys"
        else:
            yield f"{name}:maxmemory has no effect with {policy}: {mode} supports only the allkeys policies"
    if settings.text("notify-keyspace-events"):
        yield f"notify-keyspace-events has no effect: {mode} keyspaces send no keyspace notifications"
    if hashed and "comity-shard-bytes" in settings.overrides and settings.number("comity-shard-bytes"):
        yield f"comity-shard-bytes has no effect: {mode} shards are not split by size"
