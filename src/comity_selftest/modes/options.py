"""Draws the options of a keyspace. Every option of every mode varies."""

from contextlib import suppress
from typing import Any

import msgspec

from comity.protocols import load
from comity.replica import SeededRng
from comity.units import KIB, MIB, MILLISECOND_NS

_ALWAYS: dict[str, dict[str, tuple[Any, ...]]] = {
    "quorum": {
        "n": (0, 2, 2, 3),
        "r": (0, 0, 1, 1, 2, 3),
        "w": (0, 0, 1, 2, 2, 3),
        "sloppy": (False, False, True),
        "conflicts": ("last-writer-wins", "last-writer-wins", "siblings"),
        "anti_entropy_ns": (150 * MILLISECOND_NS, 300 * MILLISECOND_NS),
    },
    "gossip": {"max_log_bytes": (2 * KIB, 2 * KIB, MIB), "max_message_bytes": (KIB, 2 * KIB)},
    "byzantine": {"keep_log_bytes": (KIB, 2 * KIB, MIB), "chunk_bytes": (2 * KIB, 64 * KIB)},
    "engine": {"url": ("simulated://engine",)},
}
"""The options that every seed sets: those that change the guarantees, or let a short run reach recovery."""

_SMALL = {
    **dict.fromkeys(("collect_keys", "scan_keys", "sweep_keys", "build_keys", "sync_keys"), 8),
    **dict.fromkeys(("collect_window", "move_window", "handoff_batch", "max_message_items"), 4),
    **dict.fromkeys(("max_round_operations", "max_cached", "max_repairs", "max_siblings", "merkle_depth"), 2),
    **dict.fromkeys(("sync_bytes", "move_bytes", "max_message_bytes", "max_round_bytes"), KIB),
    **dict.fromkeys(("max_unheard_bytes", "max_buffer_bytes"), 4 * KIB),
    **dict.fromkeys(("reserve_ballots", "compare_nodes"), 16),
    "collect_ns": 200 * MILLISECOND_NS,
}
"""Values for the limits that a short run would not reach. Other numbers are halved or raised by half."""


def draw_options(stream: SeededRng, mode: str) -> dict[str, Any]:
    """Return a valid combination of options for a replication mode."""
    kind, always = load()[mode].options, _ALWAYS.get(mode, {})
    while True:
        options = {
            field.name: stream.pick(always.get(field.name) or _variations(field.name, field.default))
            for field in msgspec.structs.fields(kind)
            if field.name in always or stream.chance(0.25)
        }
        with suppress(msgspec.ValidationError):
            msgspec.convert(options, kind)
            return options


def _variations(name: str, default: Any) -> tuple[Any, ...]:
    if isinstance(default, bool):
        return (not default,)
    return (_SMALL[name],) if name in _SMALL else (default // 2, default * 3 // 2)
