"""Mutants of catching up under writes."""

from __future__ import annotations

from comity.replica.logged.backlog import Backlog
from comity.replica.logged.chunk_window import ChunkWindow
from comity.simulator.mutants.mutation import Mutant


def _keep_nothing(self: Backlog, after: int, last: int) -> None:
    self.clear()


def _never_grow(self: ChunkWindow, rtt_ns: int, was_resent: bool) -> None:
    self.chunks = 1


MUTANTS = (
    Mutant(
        name="snapshot-outlasts-log",
        wrong="a snapshot takes a round trip for each chunk, and later entries are dropped meanwhile",
        rule="a replica catches up while the writes continue",
        replacements=((Backlog, "keep", _keep_nothing), (ChunkWindow, "on_ack", _never_grow)),
        load="catch-up",
    ),
)
