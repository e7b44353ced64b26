"""A server in miniature, so that a few thousand commands load it as hundreds of thousands load a real one.

Sizes and counts are divided by `SCALE`, and CPUs and links are that much slower. Timeouts and delays keep
their real values. The small limits are computed from a server's defaults, and so follow any change to those.
"""

from importlib import import_module

from comity.node.runtime.config import NodeLimits
from comity.replica.logged import LogOptions
from comity.simulator.runtime.process import SMALL_NODE_LIMITS
from comity.store.limits import ReplicatedLimits, StoreLimits

SCALE = 64
READ_SCALE = 8
"""Disk reads are only this much slower, because a chain of dependent reads is no shorter in miniature."""

LARGE_SHARD = "node.groups.backlogs.LARGE_SHARD_BYTES"

SCALED = (
    LARGE_SHARD,
    "NodeLimits.batch_bytes",
    "NodeLimits.batch_commands",
    "NodeLimits.batch_ahead_commands",
    "NodeLimits.apply_later_bytes",
    "NodeLimits.commands_waiting",
    "NodeLimits.waiting_bytes",
    "NodeLimits.connection_commands",
    "NodeLimits.frame_bytes",
    "NodeLimits.forwarded_bytes",
    "NodeLimits.unflushed_bytes",
    "NodeLimits.snapshot_chunk_bytes",
    "NodeLimits.transfer_rate_bytes",
    "NodeLimits.backlog_bytes",
    "ReplicatedLimits.reclaimed_per_entry",
    "node.host.APPLY_BYTES_PER_TURN",
    "node.clients.manager.READ_BYTES_PER_TURN",
    "node.clients.pacing.PARSE_AHEAD_BYTES",
    "node.groups.log.read_slices.FIRST_STEP_COMMANDS",
    "node.groups.log.read_slices.MAX_STEP_COMMANDS",
    "node.dispatch.client_input.MAX_QUEUE_BYTES",
    "node.groups.base.MAX_BATCH_COMMANDS",
    "node.groups.log.batching.COUNTED_BATCH_BYTES",
    "node.groups.log.eviction.MAX_SPARE_VICTIMS",
    "node.groups.log.gathering.MAX_GATHERED_BYTES",
    "node.groups.log.writes.SLOW_BATCH_BYTES",
    "node.runtime.flow.link.BULK_BYTES",
    "node.runtime.flow.link.MAX_PART_BYTES",
    "node.runtime.flow.window.MIN_WINDOW_BYTES",
    "node.runtime.flow.window.INITIAL_WINDOW_BYTES",
    "node.runtime.flow.window.LOCAL_WINDOW_BYTES",
    "node.runtime.flow.window.MAX_WINDOW_BYTES",
)
"""The thresholds that are divided by `SCALE`, named as in `rounds.thresholds`."""

DIVISORS = {
    **dict.fromkeys(SCALED, SCALE),
    # Headers and heartbeats are no smaller in miniature.
    "node.runtime.flow.lanes.MAX_CONTROL_BYTES": 8,
    "node.runtime.flow.link.MIN_PART_BYTES": 8,
    # These shrink further, so that a run of seconds outgrows the cache and the log.
    "StoreLimits.cache_bytes": 4 * SCALE,
    "NodeLimits.flush_bytes": 8 * SCALE,
    "NodeLimits.segment_bytes": 16 * SCALE,
    "NodeLimits.log_bytes": 8 * SCALE,
    # Their product is the size of an eviction.
    "node.groups.log.victims.SAMPLE_KEYS": 8,
    "node.groups.log.victims.MAX_SAMPLES": 8,
}
OPTION_DIVISORS = {
    "max_append_bytes": SCALE,
    "max_inflight_bytes": SCALE,
    "max_uncommitted_bytes": SCALE,
    "keep_log_bytes": SCALE,
    "max_log_bytes": SCALE,
}

_DEFAULTS = {type(limits).__name__: limits for limits in (NodeLimits(), ReplicatedLimits(), StoreLimits())}


def scaled_thresholds() -> dict[str, int]:
    """Return `Settings.thresholds`. They also undo the small limits of the other workloads."""
    divisors = {f"NodeLimits.{name}": 1 for name in SMALL_NODE_LIMITS} | DIVISORS
    return {name: max(1, _default_of(name) // divisor) for name, divisor in divisors.items()}


def scaled_options() -> dict[str, int]:
    """Return the log options of the keyspace under test."""
    return {name: getattr(LogOptions(), name) // divisor for name, divisor in OPTION_DIVISORS.items()}


def _default_of(name: str) -> int:
    owner, _, field = name.rpartition(".")
    return int(getattr(_DEFAULTS.get(owner) or import_module(f"comity.{owner}"), field))
