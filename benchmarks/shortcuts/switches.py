"""Turns one shortcut off inside a node's process. The product itself has no such switches."""

from pkgutil import resolve_name
from typing import Any

from comity.replica import NEVER


def _nothing(*_: object) -> None:
    return None


def _decline_all(_: object, chunks: dict[int, bytes]) -> list[tuple[int, None]]:
    return [(number, None) for number in chunks]


def _without_records(source: Any, limit: int) -> tuple[object, dict[bytes, bytes]]:
    return source.next_batch(limit), {}


SWITCHES: dict[str, dict[str, object]] = {
    "direct dispatch": {"dispatch.direct.DirectDispatch.submit": _decline_all},
    "direct transactions": {"txn.route.direct.DirectTransactions.submit": lambda _, __, declined: declined},
    "fast path": {"fast_path.entry.FastPath.connect": _nothing},
    "linger": {"groups.log.linger.BatchLinger.on_answered": _nothing},
    "gathering": {"groups.log.gathering.MIN_BUSY_COMMANDS": NEVER},
    "waves": {"groups.log.waves.MIN_WAVE_COMMANDS": NEVER},
    "shard steps": {"groups.log.replica.ShardSteps": _nothing},
    "shared confirmations": {"groups.log.confirmations.RaftCore": None},
    "shared requests": {"groups.relay_pool.MAX_SHARED_COMMANDS": 1},
    "relay holds": {"groups.relay_queues.MIN_BUSY_COMMANDS": NEVER},
    "batched reads": {"groups.relay_queues.MIN_BATCHED_GROUPS": NEVER},
    "pop handoffs": {"dispatch.blocking.busy_queues.Handoffs.on_key_changed": _nothing},
    "deferred peeks": {"dispatch.blocking.busy_queues.MAX_DEFERRED": 0},
    "script rotation": {"txn.execute.rotation.Rotations.on_own_commit": _nothing},
    "combined pipelines": {
        "txn.route.pipelines.MIN_WAITS": NEVER,
        "txn.route.pipelines.MIN_WAITS_WITH_LOCKS": NEVER,
    },
    "record blocks": {"control.migration.log_source.LogSource.next_with_records": _without_records},
}
"""For each shortcut, the attributes below `comity.node` to replace."""


def turn_off(shortcut: str) -> None:
    """Patch this process. Raise `AttributeError` if the code no longer has a patched attribute."""
    for path, value in SWITCHES[shortcut].items():
        owner_name, _, attribute = f"comity.node.{path}".rpartition(".")
        owner = resolve_name(owner_name)
        getattr(owner, attribute)
        setattr(owner, attribute, value)
