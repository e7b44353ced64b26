"""What FT.SEARCH, FT.INFO and FT.DROPINDEX DD ask of the shards.

Each is a generator that yields a `Round`, receives the shards' answers, and finally returns the client's
reply. It knows nothing of failures or migrations: `runner` starts it anew if the shards change.
"""

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import NamedTuple, Protocol, cast

from comity.formats import phrases, resp
from comity.node.dispatch.local import printable
from comity.node.search.scope import Rejected, Scope, Shard
from comity.store.search import deletion, results
from comity.store.search.pages import Counts, Page, State, decode_counts, decode_page
from comity.store.search.ranking.clauses import needs_statistics
from comity.store.search.ranking.statistics import Statistics
from comity.store.search.search_syntax import parse_search
from comity.store.search.shard_search import info_command, search_command


class Answer(Protocol):
    """A shard's decoded reply."""

    state: State


class Round(NamedTuple):
    """One command for each of some shards."""

    shards: Sequence[Shard]
    command: Callable[[Shard, int], list[bytes]]
    """Returns a shard's command, given the version of the catalogue that routes it."""
    decode: Callable[[bytes], Answer]
    awaits_indexing: bool = True
    """Whether a shard that is still indexing is asked again. At the deadline, its answer counts as it is."""
    writes: bool = False
    work: Callable[[Callable[[], object]], None] | None = None
    """A function to run as a `LongTask` instead of asking shards. It calls its argument now and then."""


Steps = Generator[Round, list[Answer], bytes]

SLICE = Round((), lambda *_: [], decode_page)
"""Asks no shard. Steps yield it before a few milliseconds of work, for which commands take turns."""
PAUSE = Round((), lambda *_: [], decode_page)
"""Asks no shard. Steps yield it to wait a little for other commands."""
COUNTS_PER_SLICE, HITS_PER_SLICE = 8192, 1024
LONG_QUERY_BYTES = 2 << 10
"""A longer query is not parsed on the event loop."""


def parsed[Parsed](
    query: bytes, parse: Callable[[Callable[[], object]], Parsed]
) -> Generator[Round, list[Answer], Parsed]:
    """Return the result of `parse`, which takes a function to call now and then."""
    if len(query) <= LONG_QUERY_BYTES:
        return parse(bool)
    found: list[Parsed] = []
    errors: list[Exception] = []

    def work(report: Callable[[], object]) -> None:
        try:
            found.append(parse(report))
        except Exception as error:  # noqa: BLE001 - it is raised again on the event loop
            errors.append(error)

    yield SLICE._replace(work=work)
    if errors:
        raise errors.pop()
    return found.pop()


def search(args: list[bytes], protocol: int, scope: Scope) -> Steps:
    """Execute FT.SEARCH. See `comity.store.search.results` for the windows."""
    query = yield from parsed(args[2], partial(parse_search, scope.definition, args))
    windows: Sequence[range | None] = [results.first_window(query, len(scope.shards))] * len(scope.shards)
    totals = None
    if len(scope.shards) > 1 and query.count and needs_statistics(scope.definition, query):
        totals = yield from statistics(scope, args)
    pages = yield from _pages(scope, args, windows, totals)
    if (missing := results.missing_windows(query, pages)) is not None:
        pages = yield from _pages(scope, args, missing, totals)
        if results.missing_windows(query, pages) is not None:
            pages = yield from _pages(scope, args, [None] * len(pages), totals)
    if min(query.count, sum([len(page.keys) for page in pages])) > HITS_PER_SLICE:
        yield SLICE
    return results.merge(scope.definition, query, pages, protocol)


def statistics(scope: Scope, args: list[bytes]) -> Generator[Round, list[Answer], Statistics]:
    """Return the statistics of all shards for the words of an FT.SEARCH."""
    pages = yield from _pages(scope, args, [None] * len(scope.shards), None, wants_statistics=True)
    totals, added = Statistics(), 0
    for page in pages:
        assert page.statistics is not None
        if (added := added + len(page.statistics.entries)) > COUNTS_PER_SLICE:
            added = 0
            yield SLICE
        totals.add(page.statistics)
    return totals


def _pages(
    scope: Scope,
    args: list[bytes],
    windows: Sequence[range | None],
    totals: Statistics | None,
    wants_statistics: bool = False,
) -> Generator[Round, list[Answer], list[Page]]:
    window_of = {shard.number: window for shard, window in zip(scope.shards, windows, strict=True)}

    def command(shard: Shard, version: int) -> list[bytes]:
        number = scope.definition.number
        return search_command(
            number,
            args,
            shard.skipped_prefixes,
            window_of[shard.number],
            version,
            shard.ignores_locks,
            statistics=totals,
            wants_statistics=wants_statistics,
            reading=shard.reading,
        )

    pages = cast("list[Page]", (yield Round(scope.shards, command, decode_page)))
    yield from check_ready(scope, pages)
    return pages


def check_ready(scope: Scope, answers: Sequence[Answer]) -> Generator[Round, list[Answer]]:
    """Raise `Rejected`, with the progress of the index, if a shard is still building it."""
    if any(each.state is not State.READY for each in answers):
        raise _still_indexing(scope, (yield from _counts(scope, awaits_indexing=False)))


def _counts(scope: Scope, awaits_indexing: bool) -> Generator[Round, list[Answer], list[Counts]]:
    def command(shard: Shard, version: int) -> list[bytes]:
        return info_command(scope.definition.number, shard.skipped_prefixes, version, shard.ignores_locks)

    return cast("list[Counts]", (yield Round(scope.shards, command, decode_counts, awaits_indexing)))


def _still_indexing(scope: Scope, counts: list[Counts]) -> Rejected:
    percent = min(int(100 * sum(each.progress for each in counts) / len(counts)), 99)
    return Rejected(
        resp.error(
            f"TRYAGAIN index {printable(scope.definition.name)!r} is still being built, and has {percent} % "
            f"of the existing keys: {phrases.NOTHING_DONE}; try again, or wait until FT.INFO shows indexing 0"
        )
    )


def info(protocol: int, scope: Scope, aliases: Sequence[bytes]) -> Steps:
    """Execute FT.INFO."""
    counts = yield from _counts(scope, awaits_indexing=False)
    return results.info_reply(scope.definition, counts, protocol, aliases)


def delete_documents(scope: Scope) -> Steps:
    """Delete the documents of an index in one pass over each shard, which therefore ends even while clients
    add more. Nothing is deleted until every shard is known to be available, and to know its documents.
    """
    counts = yield from _counts(scope, awaits_indexing=True)
    if any(each.state is not State.READY for each in counts):
        raise _still_indexing(scope, counts)
    if others := (yield from _delete_from(scope, scope.shards, counts, is_oversized=False)):
        yield from _delete_from(scope, others, counts, is_oversized=True)
    return resp.OK


def _delete_from(
    scope: Scope, chosen: Sequence[Shard], counts: list[Counts], is_oversized: bool
) -> Generator[Round, list[Answer], list[Shard]]:
    """Make one pass over some shards, and return those that may have oversized documents."""
    next_keys, others = dict.fromkeys(chosen, b""), dict[Shard, None]()
    while next_keys:
        shards, command = (
            list(next_keys),
            partial(_deletion, scope.definition.number, next_keys, is_oversized),
        )
        answers = yield Round(shards, command, deletion.decode_step, writes=True)
        steps = cast("list[deletion.Step]", answers)
        if any(step.state is not State.READY for step in steps):
            raise _still_indexing(scope, counts)
        pairs = list(zip(shards, steps, strict=True))
        others |= {shard: None for shard, step in pairs if step.has_failed_keys}
        next_keys = {shard: step.next_key for shard, step in pairs if step.next_key is not None}
    return list(others)


def _deletion(
    number: int, next_keys: dict[Shard, bytes], is_oversized: bool, shard: Shard, version: int
) -> list[bytes]:
    return deletion.delete_command(number, next_keys[shard], shard.skipped_prefixes, version, is_oversized)
