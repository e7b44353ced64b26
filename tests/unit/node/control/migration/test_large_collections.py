"""Commands and migrations on large collections do work in proportion to the elements involved.

Work is counted, not timed: the rows of trees that are read or changed, and the bytes written to the log.
"""

from collections import Counter
from functools import partialmethod

import pytest
from tests.support.memory_cluster import MILLISECOND_NS, Cluster
from tests.support.replies import parse_reply

from comity.node.control.migration.worker import MigrationWorker
from comity.node.groups.local import LocalReplica
from comity.store.command_table import TABLE
from comity.store.commands.patches import PATCH
from comity.store.values.rows import Rows, RowsView

# L, S, H, Z, G and X are a large list, set, hash, sorted set, geo index and stream. The lower-case keys
# l, s, z, x and out are small, and lie in the same shard or in the other.
SUBLINEAR = """
    LPUSH L a|RPUSH L a|LPUSHX L a|RPUSHX L a|LPOP L|RPOP L 3|LLEN L|LINDEX L 500|LSET L 500 a|
    LRANGE L 500 505|LTRIM L 1 -1|LPOS L 5|LPOS L none MAXLEN 9|LREM L 1 6|LINSERT L AFTER 7 a|BLPOP L 0|
    BRPOP L 0|BLMOVE L L LEFT RIGHT 0|BRPOPLPUSH L L 0|BLMPOP 0 1 L LEFT|
    SADD S a|SREM S a|SCARD S|SISMEMBER S 5|SMISMEMBER S 5 6|SRANDMEMBER S 3|SPOP S|SSCAN S 0|
    SINTERCARD 2 S S LIMIT 3|
    HSET H a 1|HSETNX H b 1|HMSET H a 2|HGET H 5|HMGET H 5 6|HDEL H b|HLEN H|HEXISTS H 5|HSTRLEN H 5|
    HINCRBY H 5 1|HINCRBYFLOAT H 6 1.5|HRANDFIELD H 3|HSCAN H 0|HEXPIRE H 9999 FIELDS 1 5|
    HPEXPIRE H 9999999 FIELDS 1 6|HEXPIREAT H 4000000000 FIELDS 1 7|HPEXPIREAT H 4000000000000 FIELDS 1 8|
    HTTL H FIELDS 1 5|HPTTL H FIELDS 1 5|HEXPIRETIME H FIELDS 1 5|HPEXPIRETIME H FIELDS 1 5|
    HPERSIST H FIELDS 1 5|
    ZADD Z 0 a|ZINCRBY Z 1 a|ZREM Z a|ZCARD Z|ZSCORE Z 50|ZMSCORE Z 50 60|ZRANK Z 500|ZREVRANK Z 500|
    ZCOUNT Z -inf +inf|ZLEXCOUNT Z - +|ZRANGE Z 500 505|ZREVRANGE Z 500 505|ZRANGEBYSCORE Z 0 inf LIMIT 500 5|
    ZREVRANGEBYSCORE Z inf 0 LIMIT 500 5|ZRANGEBYLEX Z - + LIMIT 500 5|ZREVRANGEBYLEX Z + - LIMIT 500 5|
    ZREMRANGEBYRANK Z 300 302|ZREMRANGEBYSCORE Z 400 402|ZREMRANGEBYLEX Z - -|ZPOPMIN Z|ZPOPMAX Z|
    BZPOPMIN Z 0|BZPOPMAX Z 0|BZMPOP 0 1 Z MIN|ZRANDMEMBER Z 3|ZSCAN Z 0|
    GEOADD G 1 1 a|GEOPOS G a|GEOHASH G a|GEODIST G a 5|GEOSEARCH G FROMMEMBER a BYRADIUS 1 km|
    GEORADIUS G 1 1 1 km|GEORADIUS_RO G 1 1 1 km|GEORADIUSBYMEMBER G a 1 km|GEORADIUSBYMEMBER_RO G a 1 km|
    XADD X * f v|XLEN X|XRANGE X 500 + COUNT 3|XREVRANGE X + - COUNT 3|XDEL X 500|XTRIM X MINID 3|
    XREADGROUP GROUP g c COUNT 3 STREAMS X 0|XACK X g 600|XPENDING X g|XPENDING X g - + 3|
    XPENDING X g IDLE 1 - + 3 c|XCLAIM X g d 0 700|XAUTOCLAIM X g d 0 800 COUNT 3|XINFO STREAM X|
    XINFO GROUPS X|XINFO CONSUMERS X g|XGROUP CREATE X h 0|XGROUP DESTROY X h|XSETID X 9999999999999|
    HSETEX H EX 9999 FIELDS 1 c 1|HGETEX H PERSIST FIELDS 1 c|HGETDEL H FIELDS 1 c|
    XDELEX X DELREF IDS 1 510|XACKDEL X g ACKED IDS 1 520|XTRIM X MINID 9 DELREF|
    COMITY.LASTID X|TYPE L|EXISTS L|EXPIRE L 9999|PERSIST L|OBJECT ENCODING Z|MEMORY USAGE Z
"""
SUBLINEAR_WITH_TWO_KEYS = """
    LMOVE L l LEFT RIGHT|LMOVE l L LEFT RIGHT|RPOPLPUSH L l|LMPOP 2 L l RIGHT COUNT 3|
    SMOVE S s 77|SMOVE s S 77|SINTER S s|SINTERCARD 2 S s|SINTERSTORE out S s|SDIFF s S|SDIFFSTORE out s S|
    ZMPOP 2 Z z MAX COUNT 2|ZINTER 2 Z z|ZINTERCARD 2 Z z|ZINTERSTORE out 2 Z z|ZDIFF 2 z Z|
    ZDIFFSTORE out 2 z Z|ZRANGESTORE out Z 500 505|GEOSEARCHSTORE out G FROMLONLAT 1 1 BYRADIUS 1 km|
    XREAD COUNT 3 STREAMS X x 500 0|RENAMENX L l
"""
LINEAR = """
    LRANGE L 0 -1|LPOS L none|LREM L 0 none|SMEMBERS S|HKEYS H|HVALS H|HGETALL H|SUNION S s|SDIFF S s|
    SUNIONSTORE out S s|ZUNION 2 Z z|ZUNIONSTORE out 2 z Z|COPY L out REPLACE
"""
MAX_ROWS = 60
"""For a sublinear command. A value of 5,000 elements has over 150 rows."""
MAX_LOG_BYTES = 3000


def lines(table):
    return [line.strip() for line in table.split("|")]


class CountingCluster(Cluster):
    """Counts the bytes that nodes write to their logs, and the internal commands in them."""

    log_bytes = 0
    patches = 0

    def turned(self, node, turn):
        if turn.wal_write is not None:
            self.log_bytes += len(turn.wal_write.data)
            self.patches += turn.wal_write.data.count(PATCH)

    def ask(self, *args):
        reply = parse_reply(self.call(1, args, within_ms=5000))
        assert not isinstance(reply, Exception), (args, reply)
        return reply

    def fill(self, key, size):
        """Create a collection of the type that the last letter of the key stands for."""
        kind = key[-1].upper()
        for start in range(1, size + 1, 1000):
            numbers = range(start, min(start + 1000, size + 1))
            if kind == "X":
                self.call(1, *[("XADD", key, number, "f", "v") for number in numbers], within_ms=5000)
                self.ask("XLEN", key)
            else:
                name = {"L": "RPUSH", "S": "SADD", "H": "HSET"}.get(kind, "ZADD")
                self.ask(name, key, *(number for number in numbers for _ in range(1 if kind in "LS" else 2)))
        if kind == "X":
            self.ask("XGROUP", "CREATE", key, "g", 0)
            self.ask("XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">")


def cluster_with_keyspace(*options, nodes=1, **settings):
    cluster = CountingCluster(nodes, **settings)
    cluster.elect()
    cluster.ask("KEYSPACE", "CREATE", "q", *options)
    cluster.run(500)
    return cluster


@pytest.fixture
def rows_read(monkeypatch):
    """Count the reads of each stored row."""
    counts = Counter()

    def counting_load(rows, load, number):
        counts[id(rows), number] += 1
        return load(rows, number)

    for kind in (Rows, RowsView):
        monkeypatch.setattr(kind, "load", partialmethod(counting_load, kind.load))
    return counts


def test_cost_table_has_every_command_on_collections():
    listed = {line.split()[0] for line in lines(f"{SUBLINEAR}|{SUBLINEAR_WITH_TWO_KEYS}|{LINEAR}")}
    groups = {"list", "set", "hash", "sorted-set", "stream", "geo"}
    assert {name.decode() for name, entry in TABLE.items() if entry.group in groups} - listed == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    "size",
    [
        5000,
        pytest.param(10_000, marks=pytest.mark.soak),
        pytest.param(100_000, marks=pytest.mark.soak),
    ],
)
def test_commands_stay_within_their_complexity_in_one_shard_and_across_two(size, rows_read):
    cluster = cluster_with_keyspace("SHARDS", 2)
    directory = cluster.hosts[1].router
    assert directory.tables[0].route_key(b"q:{a}") is not directory.tables[0].route_key(b"q:{b}")
    large = {name: f"q:{{a}}{name}" for name in "LSHZGX"}
    for key in large.values():
        cluster.fill(key, size)
    too_costly = {}
    for tag in "ab":
        keys = large | {name: f"q:{{{tag}}}{name}" for name in ("l", "s", "z", "x", "out")}
        for name in "lszx":
            cluster.fill(keys[name], 2)
        sublinear = lines(f"{SUBLINEAR}|{SUBLINEAR_WITH_TWO_KEYS}" if tag == "a" else SUBLINEAR_WITH_TWO_KEYS)
        for line in sublinear + lines(LINEAR):
            cluster.run(5)
            rows_read.clear()
            cluster.log_bytes = 0
            cluster.ask(*[keys.get(word, word) for word in line.split()])
            cluster.run(5)
            if line in sublinear:
                within = len(rows_read) <= MAX_ROWS and cluster.log_bytes <= MAX_LOG_BYTES
            else:
                within = MAX_ROWS < rows_read.total() <= size and cluster.log_bytes <= 100 * size
            if not within:
                too_costly[tag, line] = len(rows_read), rows_read.total(), cluster.log_bytes
    assert too_costly == {}


def test_script_and_transaction_across_shards_log_only_their_edits():
    cluster = cluster_with_keyspace("SHARDS", 2)
    cluster.fill("q:{a}H", 3000)
    cluster.fill("q:{b}L", 3000)
    cluster.log_bytes = 0
    script = "for i = 1, 20 do redis.call('RPUSH', KEYS[2], redis.call('HINCRBY', KEYS[1], i * 99, 1)) end"
    cluster.ask("EVAL", script, 2, "q:{a}H", "q:{b}L")
    moves = [("LMOVE", "q:{b}L", "q:{a}l", "RIGHT", "LEFT")] * 2
    assert cluster.call(1, ("MULTI",), *moves, ("EXEC",), within_ms=2000).startswith(b"+OK")
    cluster.run(50)
    assert cluster.ask("LRANGE", "q:{a}l", 0, -1) == [b"1882", b"1981"]
    assert (cluster.ask("LLEN", "q:{b}L"), cluster.ask("HGET", "q:{a}H", 99)) == (3018, b"100")
    assert cluster.log_bytes < 2 * MAX_LOG_BYTES


def migrate(cluster, *change, writes):
    """Alter the keyspace, and call `writes` until the migration has ended."""
    admin, reply = cluster.connect(1), b""
    cluster.send(1, admin, ("KEYSPACE", "ALTER", "q", *change))
    for step in range(2000):
        reply += cluster.received(1, admin)
        if reply and not cluster.hosts[1].metadata_group.catalogue.migrations:
            assert reply == b"+OK\r\n"
            return step
        writes(step)
        cluster.run(2)
    raise AssertionError("the migration does not end")


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "shards"), [(1, 2), (3, 6)], ids=["local targets", "remote targets"])
def test_migration_of_busy_collections_sends_each_element_once(monkeypatch, nodes, shards):
    on_replies = MigrationWorker._on_replies

    def on_replies_slowly(driver, sent, replies):
        """Make each round trip take time, so that clients write between the chunks."""
        on_replies(driver, sent, replies)
        driver.paused_until_ns = driver.context.now_ns + 4 * MILLISECOND_NS

    monkeypatch.setattr(MigrationWorker, "_on_replies", on_replies_slowly)
    cluster = cluster_with_keyspace("REPLICAS", 1, nodes=nodes)
    size = 4000
    for name in "LSHZX":
        cluster.fill(f"q:{name}", size)

    def writes(step):
        cluster.ask("LMOVE", "q:L", "q:L", "LEFT", "RIGHT")
        cluster.ask("SADD", "q:S", -step)
        cluster.ask("HINCRBY", "q:H", 1, 1)
        cluster.ask("ZINCRBY", "q:Z", 1, 1)
        cluster.ask("XACK", "q:X", "g", step + 1)

    cluster.log_bytes = 0
    steps = migrate(cluster, "SHARDS", shards, writes=writes)
    busy_bytes, cluster.log_bytes = cluster.log_bytes, 0
    assert steps > 5
    groups = [
        host.router.tables[0].route_key(b"q:%c" % name)
        for host in cluster.hosts.values()
        for name in b"LSHZX"
    ]
    assert (len({group.context.node for group in groups if isinstance(group, LocalReplica)}) > 1) == (
        nodes > 1
    )
    assert cluster.ask("LRANGE", "q:L", 0, -1) == [b"%d" % ((at + steps) % size + 1) for at in range(size)]
    assert cluster.ask("SCARD", "q:S") == size + steps
    assert cluster.ask("HGET", "q:H", 1) == cluster.ask("ZSCORE", "q:Z", 1) == b"%d" % (1 + steps)
    assert cluster.ask("XPENDING", "q:X", "g")[0] == size - steps
    migrate(cluster, "SHARDS", 1, writes=lambda step: None)
    assert busy_bytes < 1.1 * cluster.log_bytes + 2000 * steps
