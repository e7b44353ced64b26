"""A randomized fault run of a primary-backup group."""

from __future__ import annotations

from tests.unit.protocols.primary_backup.storm import Storm


def run(seed: int, mode: str, reads: str = "") -> Storm:
    storm = Storm(seed, mode, reads)
    storm.run()
    if mode == "sync":
        storm.world.judge()
    storm.recover()
    return storm
