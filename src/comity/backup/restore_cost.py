"""Estimates what a restore of the newest recovery point spends on snapshots, and on the log after them."""

from collections.abc import Mapping
from contextlib import suppress

import msgspec

from comity.backup.format import DATA, WHOLE, Entries, KeyedValues, PackName
from comity.store.payloads.batches import decode_batch, decode_proposal
from comity.units import MIB

LOAD_BYTES_PER_S = 50 * MIB
COMMAND_S, ENTRY_S, SEGMENT_S = 20e-6, 20e-6, 200e-6
"""Rough times of a replay, beyond those for its bytes. Only their proportions matter."""
MAX_SAMPLE_BYTES = 4 * MIB
ALL_GROUPS = -1
"""Stands for the groups whose snapshots are known only by their total size."""


class RestoreCost(msgspec.Struct):
    """The cost of the recovery points of `run` that begin at the segment `first`."""

    run: str = ""
    first: int = 0
    snapshot_bytes: dict[int, int] = {}
    """The size of each group's last snapshot."""
    log_bytes: int = 0
    replay_s: float = 0.0
    is_changed: bool = False
    """Whether the log has more than the writes of an idle cluster."""

    @classmethod
    def from_listing(cls, sizes: Mapping[PackName, int], point: PackName) -> RestoreCost:
        """Estimate the cost of `point` from the compressed sizes of its run's segments."""
        needed = [name for name in sizes if point.first <= name.number <= point.number]
        complete = (name.number for name in needed if name.kind == WHOLE and name.first == point.first)
        end = min(complete, default=point.number)
        snapshots = {ALL_GROUPS: sum(sizes[name] for name in needed if name.number <= end)}
        cost = cls(point.run, point.first, snapshots)
        for name in needed:
            if name.number > end:
                cost.add_log(sizes[name], SEGMENT_S)
                cost.is_changed |= name.kind != DATA and name.idle_until_ms != name.at_ms
        return cost

    def add_log(self, size_bytes: int, extra_s: float) -> None:
        """Count a part of the log that takes `extra_s` longer than a snapshot of its size."""
        self.log_bytes += size_bytes
        self.replay_s += size_bytes / LOAD_BYTES_PER_S + extra_s


def measure(piece: Entries | KeyedValues) -> tuple[int, float]:
    """Return the arguments of `RestoreCost.add_log` for a record. Only one of its entries is decoded."""
    if isinstance(piece, KeyedValues):
        commands = [args for each in piece.values.values() for args in each]
        return sum([len(word) for args in commands for word in args]), COMMAND_S * len(commands)
    payloads, per_entry = [each.payload for each in piece.entries], 1
    if payloads and len(sample := payloads[len(payloads) // 2]) <= MAX_SAMPLE_BYTES:
        with suppress(msgspec.MsgspecError, ValueError):  # Not every entry has commands.
            per_entry = sum(len(decode_batch(data).commands) for data in decode_proposal(sample).batches)
    return sum(map(len, payloads)), len(payloads) * (ENTRY_S + per_entry * COMMAND_S)
