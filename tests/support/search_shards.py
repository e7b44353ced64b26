"""State machines that share the documents of an index, searched as a node searches its shards."""

import zlib

from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words

from comity.formats.versions import SUPPORTED
from comity.store.search import results
from comity.store.search.activation import configure_command
from comity.store.search.create_syntax import parse_definition
from comity.store.search.pages import decode_counts, decode_page
from comity.store.search.ranking.clauses import needs_statistics
from comity.store.search.ranking.statistics import Statistics
from comity.store.search.search_syntax import parse_search
from comity.store.search.shard_search import info_command, search_command


def search_words(query, options="", *more):
    return [b"FT.SEARCH", b"idx", query.encode(), *words(options), *more, b"DIALECT", b"2"]


class Shards:
    def __init__(self, schema, count=1, limits=None, cluster_format=SUPPORTED.newest):
        self.definition = parse_definition(1, words(f"FT.CREATE idx {schema}"))
        self.replicas = [Replica(Log(format=cluster_format), limits=limits) for _ in range(count)]
        self.machine = self.replicas[0].machine
        for replica in self.replicas:
            replica.run(configure_command(1, [self.definition]))

    def write(self, commands, now_ms=None):
        """Apply an entry in every shard, with the commands for its keys."""
        for number, replica in enumerate(self.replicas):
            replica.log.now_ms = now_ms or replica.log.now_ms
            own = [args for args in commands if zlib.crc32(args[1]) % len(self.replicas) == number]
            assert [reply.startswith(b"-") for reply in replica.run(*own)] == [False] * len(own)
            while replica.machine.indexes_lag:
                replica.run()

    def _pages(self, args, skipped, windows, **options):
        pages = []
        for replica, window in zip(self.replicas, windows, strict=True):
            (reply,) = replica.machine.read([search_command(1, args, skipped, window, **options)], 2)
            assert reply.startswith(b"$"), (reply, replica.machine.last_command_exception, args)
            pages.append(decode_page(reply))
        return pages

    def search(self, args, skipped=(), protocol=2):
        search, count = parse_search(self.definition, args), len(self.replicas)
        totals = None
        if count > 1 and needs_statistics(self.definition, search):
            shares = self._pages(args, skipped, [None] * count, wants_statistics=True)
            totals = Statistics()
            for page in shares:
                totals.add(page.statistics)
        pages = self._pages(args, skipped, [results.first_window(search, count)] * count, statistics=totals)
        if windows := results.missing_windows(search, pages):
            pages = self._pages(args, skipped, windows, statistics=totals)
        assert results.missing_windows(search, pages) is None
        return parse_reply(results.merge(self.definition, search, pages, protocol))

    def info(self, skipped=(), protocol=3):
        replies = [replica.machine.read([info_command(1, skipped)], 2)[0] for replica in self.replicas]
        return parse_reply(results.info_reply(self.definition, list(map(decode_counts, replies)), protocol))
