"""Lists in pages at a fixed revision, on a real map that changes meanwhile: their counts, and their work."""

import asyncio
import random

import pytest
from aetcd.rpc import rpc_pb2 as pb
from tests.support.revisioned_map import Map

from comity.etcd.ranges import Listing, Listings, range_words
from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.types.revisioned import commands, ranges

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(ranges, "PAGE_ROWS", 20)
    monkeypatch.setattr(ranges, "_PAST_CHUNK", 4)
    monkeypatch.setattr(commands, "Budget", lambda size=1000: ranges.Budget(size, 20, 60))


class Site:
    """A map, and the link of several fronts to it. It adds up the entries that their reads visit."""

    key = b"m"

    def __init__(self, rng, format_, fronts):
        self.rng, self.map, self.scans, self.visits = rng, Map(), self, 0
        self.map.log.format = format_
        self.fronts = [Listings(self) for _ in range(fronts)]
        self.names, self.states = set(), {}

    def change(self, count, prefix, among):
        for _ in range(count):
            name = b"%b%04d" % (prefix, self.rng.randrange(among))
            if self.rng.random() < 0.7:
                self.names.add(name)
                revision = self.map("PUT", name, b"v")[0]
            else:
                self.names.discard(name)
                revision = self.map("DELETE", name)[0]
        self.states[revision] = sorted(self.names)
        return revision

    async def submit(self, words):
        reply = self.map.run(*(b"%d" % each if isinstance(each, int) else each for each in words))
        self.visits += self.map.replica.machine.context.scanned_count
        return reply

    async def list(self, request, next_key=lambda last: last + b"\0"):
        """Read all pages, each from any front, and compare them with the state of their revision."""
        while True:
            page, reply = pb.RangeResponse(), await self.submit((b"REV.RANGE", b"m", *range_words(request)))
            async with Listing(self.rng.choice(self.fronts)) as listing:
                await listing.fill_range(page, request, reply)
            end = b"\xff" if request.range_end == b"\0" else request.range_end
            rest = [name for name in self.states[request.revision] if request.key <= name < end]
            assert page.count == len(rest)
            if not request.min_mod_revision:
                assert [kv.key for kv in page.kvs] == rest[: request.limit]
                assert page.more == (len(rest) > request.limit)
            if not page.more:
                return
            request.key = next_key(page.kvs[-1].key)
            await asyncio.sleep(0)


@pytest.mark.parametrize("format_", [WITH_GUARDED_STORES - 1, WITH_GUARDED_STORES])
def test_counts_are_exact_while_lists_of_other_ranges_and_revisions_interleave(format_):
    async def run(site, rng):
        async def write():
            for _ in range(20):
                site.change(5, rng.choice((b"a", b"b", b"c")), 150)
                await asyncio.sleep(0)

        revisions = [site.change(120, prefix, 150) for prefix in (b"a", b"b", b"a", b"b")]
        requests = [
            pb.RangeRequest(
                key=rng.choice((b"a", b"a0070", b"b")),
                range_end=rng.choice((b"b0100", b"c", b"\0")),
                revision=rng.choice(revisions[1:3]),
                limit=rng.choice((2, 9, 30)),
                min_mod_revision=rng.choice((0, 0, 100)),
            )
            for _ in range(6)
        ]
        next_keys = [lambda last: last, lambda last: last + b"\0"]
        await asyncio.gather(write(), *(site.list(each, rng.choice(next_keys)) for each in requests))

    for seed in range(3):
        rng = random.Random(seed)
        asyncio.run(run(Site(rng, format_, 1 + seed), rng))


@pytest.mark.parametrize("format_", [WITH_GUARDED_STORES - 1, WITH_GUARDED_STORES])
@pytest.mark.parametrize("later_prefix", [b"n", b"unrelated"])
def test_work_of_a_list_is_linear_after_many_later_writes(format_, later_prefix):
    def visits_per_name(size):
        site = Site(random.Random(size), format_, fronts=3)
        revision = site.change(size, b"n", size)
        site.change(size, later_prefix, size)
        asyncio.run(site.list(pb.RangeRequest(key=b"n", range_end=b"o", revision=revision, limit=10)))
        return site.visits / len(site.states[revision])

    assert visits_per_name(1600) < 1.5 * visits_per_name(400)
