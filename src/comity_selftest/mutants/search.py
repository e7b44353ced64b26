"""Mutants of search indexes. No key's value shows them, so the generated workload's searches have to."""

from collections.abc import Generator

from comity.node.search import steps
from comity.node.search.aggregation import Aggregation
from comity.node.search.instant import Instant, Stamps
from comity.node.search.runner import Run, Runner
from comity.node.search.scope import Scope, Shard
from comity.node.search.steps import Answer, Round
from comity.replica import EVENTUAL
from comity.simulator.mutants.mutation import Mutant, Replacement
from comity.store.machine.indexer import Indexer
from comity.store.search.query import Search
from comity.store.search.upkeep import Upkeep
from comity.store.state.index_definition import Definition

_end_command = Indexer.end_command
_ask = Runner._ask  # noqa: SLF001
_count_words = Upkeep._count_words  # noqa: SLF001
_replace_indexes = Indexer._replace_indexes  # noqa: SLF001
_end_read = Aggregation.end_command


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


def needs_no_totals(definition: Definition, search: Search) -> bool:
    """Leave each shard to score with its own statistics."""
    return False


def only_add_lengths(self: Upkeep, _removed: int, added: int) -> None:
    """Keep the length of a removed document in the total."""
    _count_words(self, 0, added)


def look_ahead(self: Aggregation) -> bool:
    """Take another row at the end of a page, and lose it."""
    has_more = _end_read(self)
    if has_more and self.pipeline:
        next(self.pipeline.rows, None)
    return has_more


def skip_existing_keys(self: Indexer, version: int, definitions: list[Definition]) -> None:
    """Treat an index that has gained fields as complete."""
    indexes = self._context.search_indexes
    sizes = {index.definition.name: len(index.definition.fields) for index in indexes.values()}
    _replace_indexes(self, version, definitions)
    for each in definitions:
        if len(each.fields) > sizes.get(each.name, len(each.fields)):
            indexes[each.number].next_position = None
    self._adopt_indexes()


def trust_first_reads(self: Instant, scope: Scope, seen: Stamps) -> Generator[Round, list[Answer], bool]:
    """Do not ask the shards whether they have changed since their answers."""
    yield from ()
    return True


def _mutant(name: str, wrong: str, rule: str, *replacements: Replacement) -> Mutant:
    return Mutant(
        name=name, wrong=wrong, rule=rule, replacements=replacements, workload="generated", searches=True
    )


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
    _mutant(
        "search-reads-shards-apart",
        "A search combines the answers that its shards gave at different instants",
        "A search reads one instant, also across shards",
        (Instant, "_is_unchanged", trust_first_reads),
    ),
    _mutant(
        "scores-per-shard",
        "Each shard scores its matches with its own statistics",
        "Scores do not depend on the number of shards",
        (steps, "needs_statistics", needs_no_totals),
    ),
    _mutant(
        "statistics-keep-deleted",
        "A removed document still counts for the average length",
        "Scores depend only on the documents that exist",
        (Upkeep, "_count_words", only_add_lengths),
    ),
    _mutant(
        "cursor-skips-row",
        "A cursor loses the row after each page",
        "A cursor returns every row of its aggregation once",
        (Aggregation, "end_command", look_ahead),
    ),
    _mutant(
        "alter-misses-documents",
        "After FT.ALTER, only new writes are indexed",
        "An altered index covers the existing keys",
        (Indexer, "_replace_indexes", skip_existing_keys),
    ),
)
