"""Mutants of search indexes. No key's value shows them, so the generated workload's searches have to."""

from __future__ import annotations

from comity.node.search.runner import Run, Runner
from comity.node.search.scope import Shard
from comity.node.search.steps import Round
from comity.replica import EVENTUAL
from comity.simulator.mutants.mutation import Mutant, Replacement
from comity.store.machine.indexer import Indexer

_end_command = Indexer.end_command
_ask = Runner._ask  # noqa: SLF001


def forget_new_name(self: Indexer, args: list[bytes]) -> None:
    """Remove a renamed document from the indexes, but do not add it under its new name."""
    if len(args) == 3 and args[0].upper() == b"RENAME":
        self._before_by_key.pop(args[2], None)
    _end_command(self, args)


def ask_own_replica(self: Runner, run: Run, asked: Round, shard: Shard) -> None:
    """Search a shard's local replica as it is."""
    level, run.level = run.level, EVENTUAL
    try:
        _ask(self, run, asked, shard)
    finally:
        run.level = level


def _mutant(name: str, wrong: str, rule: str, *replacements: Replacement) -> Mutant:
    return Mutant(name=name, wrong=wrong, rule=rule, replacements=replacements, generated=True, searches=True)


MUTANTS = (
    _mutant(
        "index-misses-rename",
        "A renamed document is not indexed under its new name",
        "An index follows every change of the keys that it covers",
        (Indexer, "end_command", forget_new_name),
    ),
    _mutant(
        "search-skips-read-barrier",
        "A search is answered from the local replica, which may be behind",
        "A search sees every write that was acknowledged before it began",
        (Runner, "_ask", ask_own_replica),
    ),
)
