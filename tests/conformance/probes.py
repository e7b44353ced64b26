"""One probe per feature.

A probe is a generator that takes a `Deployment`. The code before its `yield` runs before the cluster changes
state, and the code after it checks the feature in the new state. A probe ends normally if the feature works.
It raises `UnsupportedError` or `IneffectiveError` if the server reports that it does not. All else fails.
"""

from tests.conformance.deployment import NAME, Client
from tests.support.backup_cluster import BackupHarness
from tests.support.live_restore import restore_as
from tests.support.replies import parse_replies

TTL_MS = 500


class IneffectiveError(Exception):
    """A setting was accepted, and the server reports that it has no effect."""


def raise_if_reported(db, setting):
    sentences = db.json(f"KEYSPACE EXPLAIN {db.keyspace} JSON")["ineffective_settings"]
    if found := [sentence for sentence in sentences if setting in sentence]:
        assert found[0] in db.json("COMITY.CLUSTER")["ineffective_settings"][db.keyspace]
        raise IneffectiveError(found[0])


def data_type(write, read, before, update, after):
    """A probe that writes a key, then reads, updates and deletes it in the new state."""
    key = next(word for word in write.split() if word.startswith("@"))

    def probe(db):
        db(write)
        yield
        db.expect(read, before)
        db(update)
        db.expect(read, after)
        db(f"DEL {key}")
        db.expect(f"EXISTS {key}", 0)

    return probe


strings = data_type("SET @string a", "GET @string", "a", "SET @string b", "b")
counters = data_type("INCRBY @counter 5", "GET @counter", "5", "DECRBY @counter 2", "3")
hashes = data_type("HSET @hash f 1", "HMGET @hash f g", ["1", None], "HSET @hash g 2", ["1", "2"])
lists = data_type("RPUSH @list a b", "LRANGE @list 0 -1", ["a", "b"], "LPOP @list", ["b"])
sets = data_type("SADD @set a b", "SMISMEMBER @set a b", [1, 1], "SREM @set a", [0, 1])
sorted_sets = data_type("ZADD @zset 1 a 2 b", "ZRANGE @zset 0 -1", ["a", "b"], "ZADD @zset 3 a", ["b", "a"])
streams = data_type("XADD @stream 1-1 f v", "XLEN @stream", 1, "XADD @stream * f w", 2)
bitmaps = data_type("SETBIT @bits 9 1", "BITCOUNT @bits", 1, "SETBIT @bits 70 1", 2)
hyperloglogs = data_type("PFADD @hll a b", "PFCOUNT @hll", 2, "PFADD @hll b c", 3)
bloom_filters = data_type("BF.ADD @bloom a", "BF.MEXISTS @bloom a b", [1, 0], "BF.ADD @bloom b", [1, 1])
json_documents = data_type(
    "JSON.SET @json $ [1]", "JSON.GET @json", "[1]", "JSON.ARRAPPEND @json $ 2", "[1,2]"
)
geo = data_type(
    "GEOADD @geo 13 38 a", "GEOSEARCH @geo FROMLONLAT 13 38 BYRADIUS 50 km ASC", ["a"],
    "GEOADD @geo 13.1 38 b", ["a", "b"],
)  # fmt: skip


def revisioned_maps(db):
    db.expect("REV.OPEN @map cluster 0 NEW", [1, 0, 0])
    db.expect("REV.PUT @map name a", [2])
    yield
    db.expect("REV.PUT @map name b", [3])
    db.expect("REV.RANGE @map name REV 2", [3, 1, 0, "", [["name", "a", 2, 2, 1, 0]]])
    db.expect("DEL @map", 1)


def key_ttl(db):
    db("SET @ttl-long v EX 10000")
    db(f"SET @ttl-early early-marker PX {TTL_MS}")
    yield
    db.expect("GET @ttl-long", "v")
    assert 9000 < db("TTL @ttl-long") <= 10_000
    db(f"SET @ttl-late late-marker PX {TTL_MS}")
    db.wait(lambda: db.stores("ttl-late", "late-marker"), "the key is stored", TTL_MS)
    db.cluster.run(TTL_MS + 10)
    for name in ("early", "late"):
        db.wait(lambda name=name: not db.stores(f"ttl-{name}", f"{name}-marker"), "reclaimed", 90_000)
        assert db(f"GET @ttl-{name}") is None


def field_ttl(db):
    db("HSET @fields long v short v")
    assert db("HEXPIRE @fields 10000 FIELDS 1 long") == [1]
    db("HSET @field-only f field-marker")
    yield
    db.expect("HGET @fields long", "v")
    assert 9000 < db("HTTL @fields FIELDS 1 long")[0] <= 10_000
    assert db(f"HPEXPIRE @fields {TTL_MS} FIELDS 1 short") == [1]
    assert db(f"HPEXPIRE @field-only {TTL_MS} FIELDS 1 f") == [1]
    db.cluster.run(TTL_MS + 10)
    db.wait(lambda: not db.stores("field-only", "field-marker"), "reclaimed", 90_000)
    assert db("HKEYS @fields") == ["long"]


def listing(db):
    for number in range(12):
        db(f"SET @listed-{number} v")
    db("DEL @listed-11")
    yield
    expected = sorted(f"{NAME}:listed-{number}" for number in range(11))

    def scan():
        cursor, found = db("SCAN 0 MATCH @listed-* COUNT 7")
        while cursor != "0":
            cursor, more = db(f"SCAN {cursor} MATCH @listed-* COUNT 7")
            found += more
        return sorted(set(found))

    db.wait(lambda: sorted(db("KEYS @listed-*")) == expected, "KEYS lists every key")
    db.wait(lambda: scan() == expected, "SCAN lists every key")
    db.wait(lambda: db("DBSIZE") == len(db("KEYS *")) >= len(expected), "DBSIZE counts every key")
    assert db("RANDOMKEY").startswith(f"{NAME}:")


def blocking(db):
    db("RPUSH @queue first")
    assert db("BLPOP @queue 1") == [f"{NAME}:queue", "first"]
    yield
    consumer = db.connect()
    consumer.send("BLPOP @queue 5")
    db.cluster.run(50)
    db.connect(1)("RPUSH @queue second")
    assert consumer.receive() == [f"{NAME}:queue", "second"]
    assert db("BLPOP @queue 0.05") is None


def search(db):
    db("FT.CREATE found PREFIX 1 @found- SCHEMA n NUMERIC t TEXT")
    for number in range(4):
        db(f"HSET @found-{number} n {number} t word{number % 2}")
    yield
    db.expect("FT.SEARCH found word1 LIMIT 0 0", [2])
    db("HSET @found-0 t word1")
    db.expect("FT.SEARCH found word1 LIMIT 0 0", [3])
    db("FT.DROPINDEX found DD")
    db.expect("EXISTS @found-0", 0)


def scripts(db):
    script = "EVAL \"redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])\" 2 @{s}a @{s}b"
    assert db(script) == 1
    yield
    assert db(script) == 2
    db.expect("GET @{s}a", "2")


def transactions(db):
    keys = [f"@tx-{number}" for number in range(4)]

    def write_all(value, conflict=False):
        client = db.connect()
        client(f"WATCH {keys[0]}")
        if conflict:
            db(f"SET {keys[0]} other")
        client("MULTI")
        for key in keys:
            client(f"SET {key} {value}")
        return client("EXEC")

    assert write_all("a") == ["OK"] * 4
    yield
    assert write_all("b") == ["OK"] * 4
    assert write_all("c", conflict=True) is None
    db.expect(f"MGET {' '.join(keys)}", ["other", "b", "b", "b"])


def notifications(db):
    db("CONFIG SET notify-keyspace-events KA")
    yield
    raise_if_reported(db, "notify-keyspace-events")
    subscriber = db.connect()
    subscriber("PSUBSCRIBE __keyspace*:@notified-*")
    for number in range(4):
        db.connect(1)(f"SET @notified-{number} v")
        assert subscriber.receive()[2:] == [f"__keyspace@{db.database}__:{NAME}:notified-{number}", "set"]


def tracking(db):
    db("SET @tracked old")
    yield
    db.expect("GET @tracked", "old")
    reader = db.connect()
    for command in ("HELLO 3", "CLIENT TRACKING ON", "GET @tracked"):
        reader.send(command)
        received = reader.receive_bytes()
    db.connect(1)("SET @tracked new")
    while b"invalidate" not in received:
        received += reader.receive_bytes()
    assert b"old" in received


def client_once(db):
    for sequence in range(1, 5):
        assert db(f"CLIENT ONCE app {sequence} INCR @once-{sequence}") == 1
    yield
    assert db("CLIENT ONCE app 4 INCR @once-4") == 1, "a retry was applied again"
    for sequence in range(5, 9):
        assert db(f"CLIENT ONCE app {sequence} INCR @once-{sequence}") == 1
    for sequence in range(1, 9):
        db.expect(f"GET @once-{sequence}", "1")


def acls(db):
    db("SET @allowed v")
    # While a node is down, the reply is INDETERMINATE, because that node cannot confirm the change.
    reply = db.connect().attempt(
        "ACL SETUSER reader on >secret-of-the-reader ~@allowed +get +config -config|set"
    )
    assert reply == "OK" or "is stored, but not confirmed by node 3" in str(reply)
    yield
    client = db.connect()
    db.expect("GET @allowed", "v")
    client("AUTH reader secret-of-the-reader")
    assert client("GET @allowed") == "v"
    for command in ("GET @other", "SET @allowed w", "CONFIG SET timeout 9", "CONFIG SETON 1 timeout 9"):
        assert str(client.attempt(command)).startswith("NOPERM"), f"{command} was allowed"


def backup(db):
    db("SET @saved-early a")
    yield
    db.expect("GET @saved-early", "a")
    taker = BackupHarness(db.cluster)
    db("SET @saved-late b")
    image = taker.image(taker.moment())
    if db.keyspace in image.external_keyspaces:
        assert "`comity backup` hold no copy" in " ".join(
            map(str.strip, db(f"KEYSPACE EXPLAIN {db.keyspace}"))
        )
        raise IneffectiveError("EXPLAIN says that backups leave the keyspace out")
    restore_as(db.cluster, image, db.keyspace, "restored")
    client, prefix = Client(db.cluster, db.node), "restored:@" if db.database else "restored:"
    assert client(f"MGET {prefix}saved-early {prefix}saved-late") == ["a", "b"]
    client(f"DEL {' '.join(client('KEYS restored:*'))}")


LIMIT_KB, VALUE_KB = 200, 10


def eviction(db):
    db(f"CONFIG SET {db.keyspace}:maxmemory {LIMIT_KB}kb {db.keyspace}:maxmemory-policy allkeys-lru")
    yield
    raise_if_reported(db, "maxmemory")
    for number in range(50):
        db(f"SET @cached-{number} {'v' * VALUE_KB * 1000}")
    db.wait(lambda: VALUE_KB * len(db("KEYS @cached-*")) <= LIMIT_KB, "keys are evicted")
    db.cluster.run(300)
    assert VALUE_KB * len(db("KEYS @cached-*")) >= LIMIT_KB // 2, "too many keys were evicted"


def fill_to_the_limit(db):
    """Write until a keyspace with `noeviction` is full. Returns the keys that were written."""
    db(f"CONFIG SET {db.keyspace}:maxmemory {LIMIT_KB}kb {db.keyspace}:maxmemory-policy noeviction")
    raise_if_reported(db, "maxmemory")
    for key in db("KEYS @cached-*"):
        db(f"DEL {key}")
    client = db.connect()
    replies = [str(client.attempt(f"SET @cached-{number} {'v' * VALUE_KB * 1000}")) for number in range(25)]
    assert replies[-1].startswith("OOM"), "a plain write was accepted"
    assert LIMIT_KB // 2 <= VALUE_KB * replies.count("OK") <= LIMIT_KB + 2 * VALUE_KB
    db.cluster.run(200)  # Followers learn of the last write.
    keys = db("KEYS @cached-*")
    assert len(keys) == replies.count("OK")
    return keys


def memory_limit(db):
    yield
    keys = fill_to_the_limit(db)
    for commands in (
        ["CLIENT ONCE limited 1 SET @extra v"],
        ["MULTI", "SET @extra v", "EXEC"],
        ["EVAL \"return redis.call('SET', KEYS[1], 'v')\" 1 @extra"],
        ["DEL @extra", "SET @extra v"],
    ):
        client = db.connect()
        client.send(*commands)
        received = b""
        while len(parse_replies(received)) < len(commands):
            received += client.receive_bytes()
        assert b"OOM" in received, f"{commands} returned {received}"
        assert db("EXISTS @extra") == 0
    assert db(f"CLIENT ONCE deleter 1 DEL {keys[0]}") == 1


def memory_limit_across_shards(db):
    yield
    fill_to_the_limit(db)
    assert "OOM" in str(db.connect().attempt("MSET @{a}extra v @{b}extra v")), "MSET was accepted"
    assert db("EXISTS @{a}extra @{b}extra") == 0
