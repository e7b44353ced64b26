"""Finds the settings that a keyspace's replication mode cannot honour, and rejects changes that add one."""

from collections.abc import Iterator, Mapping

from comity.keyspaces.catalogue import Catalogue, KeyspaceError
from comity.keyspaces.options import AnyProtocol, is_external, is_log_replicated
from comity.node.groups.memory_budget import is_enforced
from comity.node.runtime.dynamic_config import PARTIAL_NOTIFICATIONS, DynamicConfig

NOTIFICATIONS = "notify-keyspace-events"


def unsupported_settings(settings: DynamicConfig, keyspace: str, protocol: AnyProtocol) -> dict[str, str]:
    """Return the settings that a keyspace would ignore in this mode, each with the reason and a remedy."""
    found: dict[str, str] = {}
    if is_log_replicated(protocol):
        return found
    policy = settings.text("maxmemory-policy", keyspace)
    if settings.number("maxmemory", keyspace) and not is_enforced(protocol, policy):
        found["maxmemory"] = (
            f"an external backend stores the keys; set {keyspace}:maxmemory to 0"
            if is_external(protocol)
            else f"it cannot apply {policy}; set {keyspace}:maxmemory-policy to an allkeys policy, or "
            f"{keyspace}:maxmemory to 0"
        )
    if settings.text(NOTIFICATIONS) and settings.text(PARTIAL_NOTIFICATIONS) == "no":
        found[NOTIFICATIONS] = (
            f"it sends no notifications; for those of other keyspaces, set {PARTIAL_NOTIFICATIONS} to yes"
        )
    return found


def check_settings(before: Catalogue, after: Catalogue, protocols: Mapping[str, AnyProtocol]) -> None:
    """Raise `KeyspaceError` if an update makes a keyspace ignore a setting, now or after a migration. A
    conflict that `before` has too does not block the update.
    """
    known = dict(_conflicts(before, protocols))
    for (keyspace, mode, setting), reason in _conflicts(after, protocols):
        if (keyspace, mode, setting) not in known:
            raise KeyspaceError(
                f"{setting} is not supported in keyspace {keyspace!r} ({mode}): nothing was done: {reason}"
            )


def exemptions(catalogue: Catalogue, protocols: Mapping[str, AnyProtocol]) -> dict[str, str]:
    """Return the settings that state what the keyspaces ignore already. Earlier releases stored such
    conflicts, and a copy of their keyspaces and settings needs these to be accepted.
    """
    return dict(
        (PARTIAL_NOTIFICATIONS, "yes") if setting == NOTIFICATIONS else (f"{keyspace}:{setting}", "0")
        for (keyspace, _, setting), _ in _conflicts(catalogue, protocols)
    )


def _conflicts(
    catalogue: Catalogue, protocols: Mapping[str, AnyProtocol]
) -> Iterator[tuple[tuple[str, str, str], str]]:
    """Yield ((keyspace, mode, setting), reason) for each mode that a keyspace has or is to have."""
    if not catalogue.settings:
        return
    settings = DynamicConfig()
    settings.update(catalogue.settings)
    serving = {number for shards in catalogue.shard_maps().values() for number in shards.groups}
    modes = {
        (each.keyspace, each.replication) for each in catalogue.keyspaces.values() if each.number in serving
    }
    modes.update((name, each.replication) for name, each in catalogue.desired.items())
    leaving = {name for name, each in catalogue.desired.items() if each.drop or each.keep_keys}
    for keyspace, mode in sorted(modes):
        if mode in protocols and keyspace not in leaving:
            for setting, reason in unsupported_settings(settings, keyspace, protocols[mode]).items():
                yield (keyspace, mode, setting), reason
