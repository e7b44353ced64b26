"""Every command that can have several keys does across shards what it does in one shard."""

from itertools import count

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.clients.command_info import LOCAL, CommandInfo
from comity.store.command_table import TABLE

DATA = (
    "MSET k:a 12 k:b 21 k:w1 9 k:w2 3|RPUSH k:la 1 2|RPUSH k:lb 3|SADD k:sa 1 2|SADD k:sb 2 3|"
    "ZADD k:za 1 a 2 b|ZADD k:zb 3 b|PFADD k:pa x|PFADD k:pb y|GEOADD k:ga 1 1 a|XADD k:xa 1-1 f v|"
    "XADD k:xb 2-1 f v|XGROUP CREATE k:xa g 0|XGROUP CREATE k:xb g 0|JSON.SET k:ja $ 1|JSON.SET k:jb $ 2"
)
SCRIPT = "return{redis.call('GET',KEYS[1]),redis.call('GET',KEYS[2])}"
LIBRARY = (
    "#!lua name=l\nredis.register_function{function_name='f', flags={'no-writes'}, "
    f"callback=function(KEYS) {SCRIPT} end}}"
)
ARGUMENTS = {
    "MGET DEL UNLINK EXISTS TOUCH RENAME RENAMENX LCS": "k:a k:b",
    "COPY": "k:a k:b REPLACE",
    "MSET MSETNX": "k:na 1 k:nb 2",
    "MSETEX": "2 k:a 1 k:b 2 EX 9999",
    "COMITY.RESTORE": "STRINGS k:a 0 1 k:lb 4102444800000 2",
    "BITOP": "XOR k:na k:a k:b",
    "PFCOUNT PFMERGE": "k:pa k:pb",
    "LMOVE": "k:la k:lb LEFT RIGHT",
    "BLMOVE": "k:la k:lb LEFT RIGHT 1",
    "RPOPLPUSH": "k:la k:lb",
    "BLPOP BRPOP BRPOPLPUSH": "k:la k:lb 1",
    "LMPOP": "3 k:na k:la k:lb LEFT",
    "BLMPOP": "1 3 k:na k:la k:lb LEFT",
    "SMOVE": "k:sa k:sb 1",
    "SUNION SINTER SDIFF": "k:sa k:sb",
    "SUNIONSTORE SINTERSTORE SDIFFSTORE": "k:na k:sa k:sb",
    "SINTERCARD": "2 k:sa k:sb",
    "ZMPOP": "2 k:za k:zb MIN",
    "BZMPOP": "1 2 k:za k:zb MIN",
    "BZPOPMIN BZPOPMAX": "k:za k:zb 1",
    "ZRANGESTORE": "k:za k:zb 0 -1",
    "ZUNION ZINTER ZDIFF ZINTERCARD": "2 k:za k:zb",
    "ZUNIONSTORE ZINTERSTORE ZDIFFSTORE": "k:na 2 k:za k:zb",
    "GEOSEARCHSTORE": "k:gb k:ga FROMMEMBER a BYRADIUS 1 km",
    "GEORADIUS": "k:ga 1 1 1 km STORE k:gb",
    "GEORADIUSBYMEMBER": "k:ga a 1 km STORE k:gb",
    "COMITY.LASTID": "k:xa k:xb",
    "XREAD": "STREAMS k:xa k:xb 0 0",
    "XREADGROUP": "GROUP g c NOACK STREAMS k:xa k:xb > >",
    "JSON.MSET": "k:ja $ 3 k:jb $ 4",
    "JSON.MGET": "k:ja k:jb $",
    "SORT": "k:la BY k:w* GET k:w* STORE k:lb",
    "SORT_RO": "k:la BY k:w* GET k:w*",
    "EVAL EVAL_RO": "{script} 2 k:a k:b",
    "EVALSHA EVALSHA_RO": "{sha} 2 k:a k:b",
    "FCALL FCALL_RO": "f 2 k:a k:b",
    "KEYS": "k:b*",
    "SCAN": "0 MATCH k:b* COUNT 1000",
    "DBSIZE RANDOMKEY FLUSHDB FLUSHALL": "",
}
EXAMPLES = {name: f"{name} {words}" for names, words in ARGUMENTS.items() for name in names.split()}
DUMP = "local t = {} for i, k in ipairs(KEYS) do t[i] = redis.call('DUMP', k) end return t"
sequences = count(1)


def test_examples_cover_the_command_table():
    infos = map(CommandInfo, TABLE.values())
    names = {info.name.upper() for info in infos if info.kind != LOCAL and not info.single_key}
    assert names == {*EXAMPLES, "COMITY.RANGE"}


def reshard(client, options):
    assert client(f"KEYSPACE ALTER default {options}") == OK
    client.cluster.run(4000)
    assert len(client.cluster.hosts[client.node].router.groups()) > 1


def requests(words, way):
    """Return the pipeline that sends a command in one way, or None if one shard would reject that too."""
    command, once = TABLE[words[0].encode()], ["CLIENT", "ONCE", "me", next(sequences)]
    is_script = "script" in command.flags
    return {
        "alone": [words],
        "multi": ["MULTI", "MSET k:c 1 k:d 1", words, "EXEC"],
        "split multi": ["MULTI", "SET k:c 1", "SET k:d 1", words, "EXEC"],
        "script": None if is_script else [["EVAL", "return redis.call(unpack(ARGV))", 0, *words]],
        "once": None if is_script else [[*once, *words]] * 2,
        "multi once": None if is_script else ["MULTI", words, [*once, "EXEC"]] * 2,
    }[way]


def outcome(client, words, pipeline):
    """Run a pipeline on fresh data, and return its replies and the values of the command's keys."""
    keys = [word for word in words if word.startswith("k:")] or ["k:a", "k:b"]
    prefixes = {key[:3] for key in keys}
    data = [each for each in DATA.split("|") if "MSET" in each or any(map(each.__contains__, prefixes))]
    client.pipeline("MULTI", "FLUSHDB", *data, "EXEC")
    replies = client.pipeline(*pipeline)
    if words[0] == "RANDOMKEY":
        replies = ["b'k:" in repr(reply) for reply in replies]
    if words[0] == "XREADGROUP":  # A dump has the times of consumers.
        return replies, client.pipeline(*[f"XINFO GROUPS {key}" for key in keys])
    return replies, client(["EVAL", DUMP, len(keys), *keys])


@pytest.mark.slow
@pytest.mark.ci_cases(
    "raft-alone", "raft-multi", "raft-split multi", "raft-script", "raft-once", "raft-multi once"
)
@pytest.mark.parametrize(
    ("mode", "way"),
    [
        *[("raft", way) for way in ("alone", "multi", "split multi", "script", "once", "multi once")],
        pytest.param("raft REPLICAS 1", "script", marks=pytest.mark.slow),
        pytest.param("chain", "alone", marks=pytest.mark.slow),
        pytest.param("primary-backup", "multi once", marks=pytest.mark.slow),
    ],
)
def test_command_works_across_shards(mode, way):
    whole, sharded = Client(started(1), database=1), Client(started(1 if mode == "raft" else 3), database=1)
    assert sharded(f"KEYSPACE CREATE :db1 SHARDS 8 REPLICATION {mode}") == OK
    sharded.cluster.run(1000)
    host = sharded.cluster.hosts[1]
    for client in (whole, sharded):
        sha, _ = client.pipeline(["SCRIPT", "LOAD", SCRIPT], ["FUNCTION", "LOAD", LIBRARY])
    differences = {}
    for name, example in EXAMPLES.items():
        words = example.format(script=SCRIPT, sha=sha.decode()).split()
        args = [word.encode() for word in words]
        group = host.router.tables[1].route_command(CommandInfo(TABLE[args[0]]), args)
        assert group is host.router.multi_group_placeholder, example
        if pipeline := requests(words, way):
            expected, found = (repr(outcome(client, words, pipeline)) for client in (whole, sharded))
            if found != expected or ("ERR" in expected and "ONCE cannot store" not in expected):
                differences[name] = found, expected
    assert not differences, list(differences)


def test_request_id_is_recognized_across_a_reshard():
    client = Client(started(1))
    first, second = (f"CLIENT ONCE me {number} RPOPLPUSH k:la k:lb" for number in (1, 2))
    assert client.pipeline("RPUSH k:la a b c", first) == [3, b"c"]
    reshard(client, "SHARDS 8")
    assert client.pipeline(first, second) == [b"c", b"b"]
    assert client("KEYSPACE ALTER default SHARDS 1") == OK
    client.cluster.run(4000)
    assert client.pipeline(first, second, "LLEN k:la") == [b"c", b"b", 1]


def test_transaction_with_a_flush_is_not_repeated_after_a_reshard():
    client, transaction = Client(started(1)), ("MULTI", "FLUSHDB", "CLIENT ONCE me 1 EXEC")
    reshard(client, "SHARDS 2")
    assert client.pipeline(*transaction, "SET k v")[-2:] == [[OK], OK]
    reshard(client, "SHARDS 3")
    assert client.pipeline(*transaction, "GET k")[-2:] == [[OK], b"v"]


def test_range_in_a_transaction_covers_all_shards():
    client = Client(started(1))
    assert client("KEYSPACE CREATE k REPLICATION raft PARTITION range") == OK
    assert client("MSET k:a 1 k:b 1 k:x 1 k:z 1 k:zz 1") == OK
    pipeline = (
        "MULTI",
        "SET k:y 1",
        "DEL k:b",
        "COMITY.RANGE k: k:zz",
        "COMITY.RANGE k: k; LIMIT 2 REV",
        "EXEC",
    )
    expected = client.pipeline(*pipeline)
    assert expected[-1][2] == [None, [b"k:a", b"k:x", b"k:y", b"k:z"]]
    assert client.pipeline("SET k:b 1", "DEL k:y", "KEYSPACE ALTER k SHARDS 2") == [OK, 1, OK]
    client.cluster.run(4000)
    assert len(client.cluster.hosts[1].router.groups()) == 3
    assert client.pipeline(*pipeline) == expected


@pytest.mark.slow
def test_lower_case_transactions_work_at_nodes_without_a_replica():
    cluster = started(3)
    assert Client(cluster)("KEYSPACE CREATE k REPLICATION raft SHARDS 8 REPLICAS 1") == OK
    cluster.run(1000)
    keys = [f"k:{letter}" for letter in "abcdef"]
    for node in cluster.hosts:
        client = Client(cluster, node)
        assert client.pipeline("multi", *[f"incr {key}" for key in keys], "exec")[-1] == [node] * 6
        assert client.pipeline("multi", *[f"get {key}" for key in keys], "exec")[-1] == [b"%d" % node] * 6
