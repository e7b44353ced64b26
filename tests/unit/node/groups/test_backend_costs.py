"""What a node reads from an external backend depends on its work, not on how much is stored."""

import random
from typing import NamedTuple

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.protocols.engine.contract import Row
from comity.store.values.value import KINDS

pytestmark = pytest.mark.slow

SCRIPT = """for _, line in ipairs(ARGV) do
    local words = {}
    for word in line:gmatch('%S+') do words[#words + 1] = word end
    redis.call(unpack(words))
end"""
FORMS = {
    "pipeline": lambda lines: lines,
    "transaction": lambda lines: ["MULTI", *lines, "EXEC"],
    "script": lambda lines: [("EVAL", SCRIPT, 1, "far:key", *lines)],
}
REPEATS = 6
MAX_CALLS, MAX_SHARE = 15, 0.1
"""What `REPEATS` elements may cost at a node without cached rows: calls, and the share of the rows read."""


class Collection(NamedTuple):
    """In a command, `@` is the key and `#` an element's number. The part after `|` is repeated, or else the
    whole command.
    """

    fill: str
    commands: str
    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()


COLLECTIONS = {
    "hash": Collection(
        "HSET @ | m# #",
        """HGET @ m#; HMGET @ | m#; HSET @ new# 1; HSET @ | new# 1; HINCRBY @ m# 1; HDEL @ | m#;
        HRANDFIELD @; HSCAN @ 0; HEXPIRE @ 9999 FIELDS 1 m#""",
    ),
    "set": Collection(
        "SADD @ | m#",
        "SISMEMBER @ m#; SADD @ new#; SADD @ | new#; SREM @ | m#; SPOP @; SPOP @ 6 |; SSCAN @ 0",
    ),
    "zset": Collection(
        "ZADD @ | # m#",
        """ZRANK @ m#; ZADD @ # new#; ZADD @ | # new#; ZADD @ | 9# m#; ZINCRBY @ 1 m#; ZREM @ | m#; ZPOPMIN @;
        ZPOPMAX @ 6 |; ZRANGEBYSCORE @ # +inf LIMIT 0 2; ZCOUNT @ 0 #; ZREMRANGEBYSCORE @ # #; ZSCAN @ 0""",
    ),
    "list": Collection(
        "RPUSH @ | m#",
        """LINDEX @ #; LSET @ # new; LPUSH @ new; RPOP @; LMOVE @ @ RIGHT LEFT; LRANGE @ # #; LTRIM @ 1 -1;
        LPOS @ m90; LINSERT @ AFTER m90 new; LREM @ 1 new""",
    ),
    "stream": Collection(
        "XADD @ # field m#",
        """XADD @ * field new; XRANGE @ # + COUNT 2; XREVRANGE @ # - COUNT 2; XREAD COUNT 2 STREAMS @ #;
        XREADGROUP GROUP g c COUNT 1 STREAMS @ >; XACK @ g | #; XCLAIM @ g d 0 #; XDEL @ | #;
        XPENDING @ g - + 2; XAUTOCLAIM @ g d 0 # COUNT 1; XTRIM @ MINID 9""",
        after=("XGROUP CREATE @ g 0", "XREADGROUP GROUP g c STREAMS @ >"),
    ),
    "MBbloom--": Collection(
        "BF.MADD @ | #", "BF.EXISTS @ #; BF.ADD @ new#; BF.MADD @ | new#", ("BF.RESERVE @ 0.3 9000000",)
    ),
}
READ_WHOLE = {"string", "ReJSON-RL"}
REJECTED = {"revmap"}


class MeteredCluster(BackendCluster):
    """One node, which notes the rows that the backend's reads have returned."""

    def __init__(self) -> None:
        self.received_rows: list[Row] = []
        super().__init__(1)
        self.foreign.answer_rows = 1000
        self.foreign.abilities = self.foreign.abilities._replace(
            transaction_rows=250_000, transaction_bytes=1 << 27, collection_bytes=1 << 27, value_bytes=1 << 23
        )
        self.elect()
        self.migrate(f"CREATE far {ENGINE}")
        self.external = self.hosts[1].router.tables[0].route_key(b"far:")

    def call_backend(self, node, engine_call):
        def done(result):
            for part in result if isinstance(result, tuple) else [result]:
                if isinstance(part, list):
                    self.received_rows += [row for row in part if isinstance(row, Row)]
            engine_call.done(result)

        super().call_backend(node, engine_call._replace(done=done))

    def cost_of(self, commands):
        """Return the calls that commands take, and the number of different rows that they read."""
        counts, self.received_rows = self.external.core.counts, []
        before, replies = counts["calls"], self.pipe(*commands)
        assert b"\n-" not in b"\n" + replies, replies[:300]
        return counts["calls"] - before, len({row.place for row in self.received_rows})


def lines_of(template, numbers):
    start, bar, repeated = template.replace("@", "far:key").replace(" m", " " + "m" * 30).rpartition("|")
    parts = [repeated.replace("#", str(number)) for number in numbers]
    return [start + "".join(parts)] if bar else parts


def filled(collection, size):
    cluster = MeteredCluster()
    before, after = ([lines_of(each, [0])[0] for each in part] for part in collection[2:])
    cluster.cost_of(before)
    for start in range(1, size, 10_000):
        cluster.cost_of(FORMS["transaction"](lines_of(collection.fill, range(start, start + 10_000))))
    cluster.cost_of(after)
    return cluster


def test_table_has_every_type():
    assert {kind.name.decode() for kind in KINDS.values()} == COLLECTIONS.keys() | READ_WHOLE | REJECTED


@pytest.mark.soak_combinations
@pytest.mark.parametrize("size", [20_000, pytest.param(100_000, marks=pytest.mark.soak)])
@pytest.mark.parametrize("kind", COLLECTIONS)
def test_few_elements_of_a_large_collection_take_few_calls_and_rows(kind, size):
    cluster, rng, costs = filled(COLLECTIONS[kind], size), random.Random(0), {}
    for template in map(str.strip, COLLECTIONS[kind].commands.split(";")):
        for name, form in FORMS.items():
            cluster.external.executor.cache.clear()
            numbers = rng.sample(range(100, size), REPEATS)
            costs[template, name] = cluster.cost_of(form(lines_of(template, numbers)))
    max_rows = MAX_SHARE * len(cluster.rows)
    assert not {case: cost for case, cost in costs.items() if cost[0] > MAX_CALLS or cost[1] > max_rows}


def test_script_that_lacks_one_cached_leaf_takes_one_more_call():
    cluster = filled(COLLECTIONS["zset"], 20_000)
    jobs = [[f"ZADD far:key {number} {number}", f"SET far:job{number} 1"] for number in range(30_000, 30_060)]
    calls = [cluster.cost_of(FORMS["script"](lines))[0] for lines in jobs]
    assert sum(calls[-20:]) <= 2 * 20


def test_idle_node_with_a_blocked_client_downloads_no_values(monkeypatch):
    cluster, value = MeteredCluster(), "v" * 1000
    writes = ("SET @s# V", "SETEX @e# 9999 V", "HSET @h# f V", "CLIENT ONCE c# 1 GET @s#", "XADD @# 1 f V")
    cluster.cost_of([line for each in writes for line in lines_of(each.replace("V", value), range(5))])
    cluster.send(1, cluster.connect(1), ("XREAD", "BLOCK", "0", "STREAMS", "far:key0", "$"))
    cluster.run(2500)
    rows, read = [], cluster.foreign.read
    monkeypatch.setattr(cluster.foreign, "read", lambda *given: rows.extend(found := read(*given)) or found)
    cluster.received_rows = rows
    cluster.run(15_000)
    assert len({row.place for row in rows}) >= 25
    assert max(len(row.value or b"") for row in rows) < 50


def test_sweep_and_listing_see_the_field_ttls_of_small_and_divided_hashes():
    cluster, sizes = MeteredCluster(), [*range(1, 9), 300]
    for size in sizes:
        fields = range(size)
        pairs = [word for field in fields for word in (field, 1)]
        cluster.pipe(
            ("HSET", f"far:{size}", *pairs), ("HPEXPIRE", f"far:{size}", 900, "FIELDS", size, *fields)
        )
    assert cluster.pipe("KEYS far:*").count(b"far:") == len(sizes)
    cluster.run(10_000)
    assert not cluster.places
